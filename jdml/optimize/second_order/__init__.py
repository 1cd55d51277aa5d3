"""Deterministic second-order methods: Newton-CG, Newton with Cholesky, and L-BFGS."""
