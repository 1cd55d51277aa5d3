"""Predicts the time and the memory of a step, and searches for the cheapest mesh.

Reading order:

1. ``chips``, ``layout`` and ``algorithm``: the hardware, a mesh on it, and what workers exchange.
2. ``roofline`` and ``gpu_time``, with ``memory``, ``exchange`` and ``ticks``: the prediction.
3. ``planned_run`` is the interface of a cost model, and ``traced`` implements it for any loss.
4. ``search`` finds the best mesh by a cost model. ``factors`` holds the planner's tolerances.
5. ``compiled`` measures a step by compiling it, and ``schedule`` estimates its time.

Terms, here and in ``planning``:

- A *block* is a range of equations, typically a layer, that can get one ``jax.checkpoint``.
- A *chunk* is a slice of a huge array, such as the logits, that a loop computes at one time.
- A *segment* is a run of consecutive layers on one pipeline stage.
- A *shard* is one device's part of an array.
- A *fraction* lies between 0 and 1. A *share* is the fraction of a data sheet's speed that a chip
  is assumed to reach.

Three public names differ: ``Schedule.chunks`` counts segments, ``in_pieces`` computes chunks,
and ``dtype_shares`` are fractions.
"""
