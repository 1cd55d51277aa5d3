"""Chooses a ``StepPlan`` for a ``LossTask``: first ``sharding_plan``, then ``revision``."""
