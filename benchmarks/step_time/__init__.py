"""The time of a training step, compared with ``jax.jit`` and with PyTorch."""
