"""The planner's loop, which finds the fastest step that fits by compiling a few candidates.

``docs/internals/planner.md`` explains it with an example. Reading order:

1. ``candidates`` defines the data: a candidate, its estimate and its measurement.
2. ``run`` is the loop. It calls ``propose``, which is pure, and ``measure``, which compiles.
3. ``correction`` corrects estimates by the measurements.
4. ``training`` and ``forward`` list the candidates of steps with and without gradients, and
   ``listed`` takes those that a step lists itself.
5. ``stored`` lets a restart begin with the candidate that has won.
"""
