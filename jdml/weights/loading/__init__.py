"""Loads weights from checkpoints and files directly into a model's shards.

Reading order:

- ``source``: the interface of a weight source. ``files``, ``trees``, ``orbax_source`` and ``runs``
  implement it, and ``opening`` chooses the implementation.
- ``orbax_folders``: finds the steps and items of a checkpoint that Orbax has saved.
- ``run_steps``, ``loop_names``: choose a step of a run; name the arrays that a custom loop saved.
- ``training_state``: recognizes the arrays that belong to an optimizer.
- ``on_devices``: converts and grows arrays that are already sharded.
- ``frozen``: saves loaded frozen weights next to a run's checkpoints.
- ``matching``: assigns the source's tensors to the model's arrays, and reports mismatches.
- ``assembling``: does so for ``stack`` and ``split``. ``assembled_shards`` reads such an array from
  slices of tensors, and ``assembled_on_devices`` from whole ones.
- ``quantization``: decides which FP8 weights are dequantized, and names other quantized formats.
- ``transpose_checks``: warns of kernels that have the right shape, but probably the wrong layout.
- ``loader``: performs a load, for ``Trainer.load`` or for ``jdml.load``, which is in ``model``.
- ``layout``, ``uncommitted``: where ``jdml.load`` puts the arrays.
- ``step_counters``: a ``TrainState``'s step.
- ``deferred``, ``primitive``, ``snapshots``: a load inside a trace, which runs after planning.
"""
