"""The memory of unchanged models with recomputed layers."""
