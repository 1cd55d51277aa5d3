"""Converts the Trainer's model, loss and optimizer into a ``Task``, and that into a training step.

The terms of the builder (:mod:`jdml.step`) apply here too. The other terms are:

- A *task* is the user's program as pure functions and shapes, with the user's options. It says what
  a step computes, and a plan says how.
- The *example batch*, or *example*, is the batch that the user has passed to the Trainer.
- A task has workers if its Optax chain communicates over the ``data`` axis. They are the positions
  on that axis.
- A weight has a *full* path in the model, such as Linen's ``params/dense/bias``. It has a *short*
  path in the tree that its framework's usual loop passes to the optimizer, such as ``dense/bias``.

Reading order:

1. ``task`` has the ``Task``, and ``options`` the Trainer's keyword arguments.
2. ``make`` creates a task. ``pure_loss``, ``loss_call`` and ``model_changes`` trace the loss,
   ``optimizer`` and ``masks`` the Optax chain, and ``batches`` and ``static_fields`` read the
   batch. ``user_mesh`` does this on a mesh of the user's.
3. ``declaration`` lays the step out for the builder, with ``annotations`` and ``local_steps``.
4. ``planner`` has ``TaskPlanner``, which holds one ``StepPlanner`` for each shape of the batches.
   ``plan_messages`` describes the plan, and ``saved_workers`` keeps a resumed run's workers.
5. ``inference`` evaluates and predicts. ``verify`` compares the step with its ``reference``.
"""
