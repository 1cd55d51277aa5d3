"""Checkpointing: folders, metadata, arrays and checksums. Start reading at ``checkpointer``."""
