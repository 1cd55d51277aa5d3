"""The seconds until the first step, of a new run and after a preemption."""
