"""What a run shows: the log of its metrics, trackers, a report, a trace."""
