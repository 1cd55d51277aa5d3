"""What ``Trainer.verify`` and ``verify`` of a ``jdml.jit`` step share.

Each runs its step and a *reference*, the user's own program without jdml's passes. Reading order:

1. ``layout`` shards a reference that fits no single device, and ``memory`` counts what is alive.
2. ``outcome`` holds what both have computed, and measures the errors.
3. ``comparison`` and ``rounding`` find out whether rounding explains these, and
   ``exact_matmuls`` repeats the comparison if an accelerator's rounding leaves that open.
4. ``exchange_errors`` and ``harmful_errors`` judge what a codec does to each gradient.
5. ``result`` is the verdict and its message.
"""
