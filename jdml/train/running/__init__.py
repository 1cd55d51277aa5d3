"""The training loop, with its data loading and error recovery. Start reading at ``runs``.

- A *call* runs the compiled step once, which takes ``steps_per_call`` training steps.
- A *group* is the consecutive calls of one iteration of the loop: usually one, but more for short
  steps in multi-process CPU jobs.
- The *source* is the user's iterable of batches.
"""
