"""Pipeline parallelism for an unchanged model, over the engine of ``jdml.partition.pipeline``.

Reading order:

- ``loss``: the public function, and the loss that it returns;
- ``model``: the loss traced on one micro-batch and cut into parts;
- ``weights``: where its parameters lie, between steps and in the pipeline;
- ``draws``: gives a micro-batch its rows of the whole batch's random numbers;
- ``layers``, ``alike``, ``parts``: find the repeated layers, and what each part computes;
- ``channels``: the arrays that travel from part to part;
- ``functions``: the parts as the three functions that the engine takes;
- ``sums``: notices results that are sums over the batch, and no means.
"""
