"""Builds the jitted program of a layout, with the gradient of each loss. Start at ``program``."""
