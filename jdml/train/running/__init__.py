"""A run: the loop around a step, its batches, and its recovery. Begin with ``runs``."""
