"""Runs the Trainer's model without gradients: evaluation, validation and prediction.

- ``evaluation`` and ``prediction`` implement the Trainer's methods; ``programs`` holds both.
- ``inputs`` interprets what the user passes to them, and ``finite_batches`` iterates over it.
- ``context`` compiles their programs, and has what these take from training.
- ``streams`` carries the model's random streams from batch to batch.
"""
