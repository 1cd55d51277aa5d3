"""``jdml.jit``, which runs a training step for one device on all devices.

Inside such a step, :func:`value_and_grad` and :func:`grad` replace those of JAX or NNX, so that
jdml sees each loss before it is differentiated. ``import jdml`` provides all three functions.

The rewrites must see a loss before it is differentiated. Inside ``jdml.jit``,
``jdml.value_and_grad`` therefore only records its loss in one equation, a *gradient call*. After
planning, each call is replaced with the sharded gradient of the rewritten loss.

This package finds the roles and the shardings of a step, and the builder (:mod:`jdml.step`)
compiles it. The builder's terms apply here too, as do those of ``docs/reference/glossary.md``, such
as worker, worker dimension, method and codec. The other terms are:

- A *leaf* is an array among the step's flattened arguments, and is identified by its index.
- *State* is any leaf for which the step returns a new value. That result is its *successor*.
- *Parameters* are trained. *Weights* also include those of frozen and target networks.
- A *site* is a gradient call whose operands are classified as weights, the batch, and *shared*
  arrays that are neither, such as random keys.
- A *task* describes the loss of one site to the compiler's planner.
- Arrays that the step combines elementwise, such as a parameter, its moments and its moving
  average, have the same *dims key*, and so get the same sharding.
- A *runner* is the object that calls one planned program.

Reading order:

1. ``gradients``, ``pure_loss`` and ``gradient_call`` record the losses.
2. ``arguments`` flattens a call, and traces the step.
3. ``analysis`` finds its batch, weights and state. ``passed_batch`` and ``mixed_batches`` do so
   before the processes' batches are joined, or the batch is divided for ``workers=``.
4. ``planner`` chooses the mesh and the shardings, through ``tasks``, ``layout`` and ``specs``.
   ``meshes`` and ``pins`` read those that the user gives. ``outer_code`` first moves code that
   feeds a loss, such as a teacher network, into that loss. ``reading`` gives a sampler a copy of
   the weights. The result is a ``signature``: the inputs and outputs of the program.
5. ``step_layout`` hands the step to the builder, which makes it fit in the devices' memory.
   ``function`` is the code that the builder jits, with ``planned_gradient`` and
   ``optimizer_matrices``.
6. ``workers`` runs the step once per worker, for methods such as local SGD.
7. ``calling`` follows one call: ``runner_cache`` finds the ``runner`` of its program, and ``plans``
   makes a missing one. ``fast_path`` recognizes repeated calls. ``creation`` creates the state,
   ``restoring`` reads it from a checkpoint, and ``processes`` supports several processes.
8. ``api``, ``step`` and ``stages`` are the public interface. ``options`` and ``checks`` validate
   its arguments, and ``messages`` describes the plan. ``donation`` advises which arguments to
   donate. ``jit_step`` is the variant for the user's own specs.
9. ``debugging`` and ``nans`` support JAX's debugging tools, and ``verify`` compares a step with
   one device.
"""

from typing import TYPE_CHECKING

from jdml._on_demand import import_on_demand

if TYPE_CHECKING:
    from jdml.custom_step.api import jit
    from jdml.custom_step.gradients import grad, value_and_grad
    from jdml.custom_step.step import CustomStep

__all__ = ["jit", "value_and_grad", "grad", "CustomStep"]

import_on_demand(__name__)
