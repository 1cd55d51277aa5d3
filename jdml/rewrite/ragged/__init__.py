"""Gives ``jax.lax.ragged_dot`` the grouped matmuls of jdml's decoder, outside of TPUs.

``group`` replaces the equations of a loss, and ``primitive`` is what takes their place.
"""
