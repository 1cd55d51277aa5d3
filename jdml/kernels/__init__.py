"""Attention, grouped matmuls and fp8, which the compiler and the models both use."""
