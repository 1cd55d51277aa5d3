"""``Trainer.evaluate`` and ``Trainer.predict``. Begin with ``evaluator``."""
