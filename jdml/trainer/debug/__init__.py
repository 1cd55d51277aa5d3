"""Implements ``Trainer.verify`` (start at ``verify``) and ``Trainer.find_nan`` (at ``nans``)."""
