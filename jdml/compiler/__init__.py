"""The compiler that ``jdml.Trainer`` and ``jdml.jit`` share. It has no public names.

An entry point finds the losses, the weights and the batch, and owns the state. This package plans
each loss, and applies the passes that its plan selects.

Reading order:

1. ``task`` is the input: a loss, the shapes of its arguments, and the user's ``options``.
2. ``planning`` chooses a ``StepPlan``. It measures candidates through ``planned_step``.
3. ``passes`` applies the passes in order.
4. ``messages``, ``unrolled_layers`` and ``report`` describe the plan.
"""
