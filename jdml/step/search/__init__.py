"""Finds the fastest program of a layout that fits in memory. Start at ``compile``."""
