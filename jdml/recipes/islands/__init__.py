"""``--islands.store``: trains one model on independent machines that share a folder or bucket."""
