"""Implements ``Trainer.fit``. Start reading at ``fit_run``."""
