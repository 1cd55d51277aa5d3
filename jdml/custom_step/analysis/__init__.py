"""Finds the weights, the state, the batch and the losses in a traced step.

The search for the batch uses these terms:

- A *contraction* is a matmul or a convolution.
- A *side input* is data that all examples share, and so has no batch dim.
- Dims have the same *root* if the step matches them one to one, like the rows of x and ``x @ w``.
- A *group* also spans reshapes: ``[batch]`` and ``[batch × time]`` have two roots, but one group.

``roles`` has the result, ``StepAnalysis``. It is built in this order:

1. ``successors`` pairs the state with its new values, and ``weights`` finds the parameters.
2. ``batch_detection`` finds the batch: ``dim_sources`` follows dims to the arguments,
   ``contractions`` lists the candidates, and ``batch_rule`` chooses among them.
3. ``sites`` classifies the operands of each loss.

``readings`` lists other dims that could be the batch, and ``used_gradients`` finds the gradients
that the step discards, which the devices need not exchange.
"""
