"""Initializes, names, loads and exports a model's weights."""
