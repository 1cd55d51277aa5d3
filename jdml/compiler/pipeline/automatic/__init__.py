"""Automatic pipeline parallelism for a model that was written for one device.

The pass traces the loss, splits it into *segments* (the code before the layers, each layer, and the
code after them), and hands these to the pipeline engine in ``jdml.partition.pipeline``::

    # Before
    x = embed(batch)
    for w in weights:
        x = layer(w, x)
    loss = head(x)
    # After (schematically), with the stacked weights sharded over the "stage" axis
    loss = pipeline(embed, layer, head)(stack(weights), batch)

The parameter tree, each example's random numbers and the results of the global batch are preserved.
A model without repeated layers raises an error, and so does one whose layers mix examples.

Terms used in this package:

- The *message* is the fixed list of arrays that every segment passes to the next.
- A *group* is a set of layers whose weights have the same shapes, and so can be stacked.
- A *variant* is a set of layers within a group that run an identical program.
- A *column* lists the corresponding input variable of every layer in a group, such as each layer's
  query projection. The pipeline stacks each column into one array.

``jdml.compiler.analysis.batch_splitting`` defines the form of an array. Its chunks are the
micro-batches here.

Reading order:

- ``loss``: the public function, and the pipelined loss that it returns.
- ``micro_batches``: chooses their number.
- ``segmented_model``: traces the loss on one micro-batch and splits it into segments.
- ``weights``: shards the parameters, between steps and inside the pipeline.
- ``random_draws``: gives each micro-batch its slice of the global batch's random numbers.
- ``layers``, ``similar_layers``, ``segments``: find the layers and build the segments.
- ``channels``: lays out the activations that are sent between segments.
- ``stage_functions``: wraps the segments as the three functions that the engine calls.
- ``global_batch``, ``body_outputs``: compute the results of the global batch from micro-batches.
- ``averaging``: checks the fallback, a separate loss for each micro-batch.
"""
