"""Replaces ``jax.lax.ragged_dot`` with efficient grouped matmuls on CPUs and GPUs.

``group`` is the pass over a loss, and ``primitive`` defines the replacement primitive. It uses the
same grouped matmuls as the mixture-of-experts layers of jdml's decoder.
"""
