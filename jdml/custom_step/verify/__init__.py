"""Implements ``step.verify``, which compares a ``jdml.jit`` step with the user's plain function.

``jdml.step.verify`` does the comparison, also for the Trainer. This package supplies its two sides.

A *tap* is a marked array inside a program: a loss or a gradient. Its ``site`` is the index of that
loss.

Reading order:

1. ``taps`` reads and replaces the taps of a program.
2. ``tapped_function`` and ``reference`` are the step and the user's function, with taps.
3. ``outcomes`` names their arrays.
4. ``step_under_test`` hands all of this to the verifier.
"""
