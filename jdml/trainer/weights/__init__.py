"""Weights apart from training: the first ones, their names, exports, and loading."""
