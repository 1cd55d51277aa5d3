"""``Trainer.fit``: its arguments, and its run. Begin with ``fitting``."""
