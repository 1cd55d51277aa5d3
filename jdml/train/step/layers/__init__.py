"""Keeps the layers of a pipeline stacked between steps."""
