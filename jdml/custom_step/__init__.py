"""``jdml.jit``: the Trainer's planner and rewrites for a training step that the user wrote.

The rewrites must see a loss before it is differentiated. Inside ``jdml.jit``,
``jdml.value_and_grad`` therefore only records its loss in one equation, a *gradient call*. After
planning, each call is replaced with the sharded gradient of the rewritten loss.

Reading order:

1. ``gradients`` and ``gradient_call`` record the losses.
2. ``arguments`` flattens a call, and traces the step.
3. ``dim_sources``, ``batch_detection`` and ``analysis`` find its batch, weights and state.
4. ``planner`` chooses the mesh and the shardings, through ``tasks``, ``layout`` and ``specs``.
5. ``sharded_gradient`` and ``program`` build the jitted program, and ``memory`` makes it fit.
6. ``workers`` runs the step once per worker, for methods such as ADMM, which ``method_checks``
   validates. ``consensus`` joins the workers' states.
7. ``plans`` caches the plans, ``runner`` calls a program, and ``creation`` creates its state.
   ``processes`` and ``mixed_batches`` add what a job with several processes needs.
8. ``step`` is the public interface. ``options`` and ``checks`` validate its arguments, and
   ``messages`` describes the plan.
"""

from jdml.custom_step.gradients import grad, value_and_grad
from jdml.custom_step.step import CustomStep, jit

__all__ = ["jit", "value_and_grad", "grad", "CustomStep"]
