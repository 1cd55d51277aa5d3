"""The step compiler, which ``jdml.jit``, the Trainer and the commands share.

``docs/internals/step.md`` follows a step through it. Reading order:

1. ``compile`` has ``compile_step``, which takes a step's ``roles`` and ``options``. It runs the
   planner's loop in ``search``, and remembers the winner in ``stored_plans``.
2. ``gradients`` has the kinds of gradient, and ``state`` the layouts of the state.
3. ``workers`` runs an Optax chain on each data-parallel replica.
4. ``calls`` flattens and guards the arguments of a call, and ``user_mesh`` finds their mesh.
5. ``verify``, ``explain`` with its ``report``, ``nans`` and ``unused_axes`` examine a compiled
   step, and ``tracebacks`` shortens the errors of tracing it.
"""
