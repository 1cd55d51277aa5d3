"""What ``Trainer.verify`` and ``verify`` of a ``jdml.jit`` step share.

Each runs its step and a *reference*, the user's own program without jdml's passes. Reading order:

1. ``outcome`` holds what both have computed, and measures the errors.
2. ``comparison`` and ``rounding`` find out whether rounding explains these.
3. ``exchange_errors`` and ``harmful_errors`` judge what a codec does to each gradient.
4. ``result`` is the verdict and its message.
"""
