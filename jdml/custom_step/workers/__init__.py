"""``jdml.jit(workers="data")``: runs a step once per worker, for methods such as ADMM.

Each worker has its own copy of the state. The *labels* of a value are the reasons why it may differ
between workers, such as ``{Source.LOSS}``. A value without labels is equal on all of them.

- Running: ``mapping`` maps the step over the workers, ``method_wires`` passes keys and specs to its
  methods, ``draws`` separates the workers' random numbers, and ``consensus`` averages their states.
- Planning: ``loss_collectives`` lets the planner trace a loss that communicates, and
  ``state_lookup`` finds the workers' state among the arguments.
- Checking: ``variation`` and ``state_variation`` find the values that differ between workers, and
  ``checks`` refuses deadlocks, drift and separate models. ``method_checks`` evaluates
  ``step_slices`` to check the Optax chain.
- The objective: ``objective`` proves that the workers' mean gradient is that of the whole batch,
  and ``shared_loss`` rewrites a loss for which it is not.
"""
