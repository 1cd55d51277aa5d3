"""Builds the training step from a task and its plan. Start reading at ``step``."""
