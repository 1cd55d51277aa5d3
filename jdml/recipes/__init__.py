"""Whole jobs: pre-training and fine-tuning of a decoder, and their options."""
