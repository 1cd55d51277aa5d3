"""Local steps over a link with delay; `python -m benchmarks.local_steps`."""
