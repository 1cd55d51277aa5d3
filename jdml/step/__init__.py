"""The step builder, which ``jdml.jit``, the Trainer and the commands share.

``docs/internals/step.md`` follows a step through it. ``docs/reference/glossary.md`` defines worker,
worker dimension ("worker dim" in the code), method, round and codec. The builder and its callers
also use these terms:

- The *roles* say which arguments of a step are the weights, the other state and the batch.
- A *layout* is a step on a mesh: its code, its roles, its shardings and a plan for each loss.
- A *memory policy* is a choice of micro-batches, recomputation and chunks.
- A *plan* holds jdml's choices for a step or for one loss: mesh, specs, rewrites and memory policy.
- The *user's mesh* may have any axis names, and Explicit axes. The *planner's mesh* has the same
  devices, with Auto axes that are named for their use, such as ``data``, ``fsdp`` or ``model``.
  A ``UserMesh`` pairs the two.
- Each position on the *worker axis*, usually ``data``, is one worker, and may span several devices.
- Workers are in *lockstep* if their gradients reach the weights only through a collective, as with
  ``mean_gradients``, so that their weights stay equal. With local SGD or ADMM, they are not.
- A tree of *flags* has True for each array that differs between workers, and so has a worker dim.
- A *count* is the number of examples or tokens that a loss reports with ``with_count``.
- A *bare* variable is an ``nnx.Variable`` in a plain pytree, such as an ``nnx.State``.

Reading order:

1. ``capture`` makes the user's code a pure function of arrays, and finds the user's mesh.
2. ``layout`` describes the step on a mesh. Its ``StepLayout`` is all that a caller supplies.
3. ``build`` makes a ``StepProgram`` from a layout and a memory policy. ``build.gradients`` has the
   kinds of gradient, and ``build.workers`` runs an Optax chain on each worker.
4. ``search`` has ``compile_step``, which finds the fastest program that fits, and stores its plan.
5. ``call`` has ``StepPlanner``, which takes a layout through that search to a running program. It
   also prints each message of a step once, guards donated arguments, and finds the origin of a NaN.
6. ``verify`` compares a step with one device, and ``explain`` describes it in a ``report``.
"""
