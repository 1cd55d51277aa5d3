"""The training loop, with its data loading and error recovery. Start reading at ``runs``."""
