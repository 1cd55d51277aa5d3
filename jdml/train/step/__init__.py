"""Makes a training step from a loss and an Optax chain, for ``make_step`` and the Trainer.

This package declares the step, and the builder (:mod:`jdml.step`) compiles it. The builder's terms
apply here too. Reading order:

1. ``make`` has ``make_step``. ``validate`` checks its arguments, and ``config`` holds them.
2. ``state_roles`` declares the roles and the shardings of the state. ``traced_chain`` finds the
   optimizer's state for it, and ``plain_axes`` adds a mean to a chain that does not communicate.
3. ``function`` is the code of the step, and its layout for the builder. ``update`` runs the chain.
   ``skipping``, ``param_writes``, ``moving_average`` and ``diagnostics`` complete the results.
4. ``train_step`` calls the step from the host. ``local_metrics`` and ``round_forecast`` support
   local steps, and ``layers`` keeps a pipeline's layers stacked between calls.
5. ``consensus``, ``method_results``, ``last_round`` and ``schedule_free`` compute the trained model
   from a state.
"""
