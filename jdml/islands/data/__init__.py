"""Splits a corpus among the islands that share it, so that they train on different samples."""
