"""Deterministic first-order methods, which use the full gradient in every step."""
