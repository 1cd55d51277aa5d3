"""Stage 3: checks a job, fits it into the memory of its devices, and announces it."""
