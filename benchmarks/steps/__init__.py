"""A record of many small training steps, to compare before and after a change."""
