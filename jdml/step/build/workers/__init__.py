"""Runs an Optax chain on each worker, and checks its methods. Start at ``chain``."""
