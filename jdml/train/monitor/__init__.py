"""Monitoring of a run: the metrics log, progress output, trackers, plots and profiling."""
