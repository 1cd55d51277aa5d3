"""Implements ``Trainer.evaluate`` and ``Trainer.predict``. Start reading at ``evaluator``."""
