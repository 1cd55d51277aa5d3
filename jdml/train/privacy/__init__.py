"""Differentially private training (DP-SGD): Poisson samples, noisy gradients, and accounting."""
