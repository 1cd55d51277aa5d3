"""Builds a compiled training step from a loss and an Optax chain. Start reading at ``make``."""
