"""Measures how many faults the quick tests find: ``python -m benchmarks.mutation``."""
