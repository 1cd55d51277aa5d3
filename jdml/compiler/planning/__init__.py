"""Chooses a ``StepPlan`` for a ``LossTask``: first its ``layout``, then its ``memory_plan``."""
