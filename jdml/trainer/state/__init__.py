"""Manages the training state of a ``Trainer``. Start reading at ``trainer_state``."""
