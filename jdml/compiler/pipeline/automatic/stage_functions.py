"""Adapts a ``SegmentedModel`` to the functions that ``jdml.partition.pipeline`` calls.

The pipeline engine needs ``first`` (the code before the layers), one block function per kind of
layer, and ``last`` (the code after the layers). Each function here interprets the corresponding
segment of the traced loss.

Each group gets one block function. If the group has several variants, that function switches on the
layer index.
"""

import functools
from collections.abc import Callable, Collection, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import Var

from jdml._typing import PyTree
from jdml.compiler.loss_passes.remat import dense_matmuls_policy
from jdml.compiler.pipeline.automatic.channels import Message, rewrap_keys
from jdml.compiler.pipeline.automatic.segmented_model import LayerVariant, SegmentedModel
from jdml.compiler.pipeline.automatic.segments import ModelSegment
from jdml.compiler.pipeline.blocks import LayerKind
from jdml.compiler.pipeline.stage import get_accumulator_dtype, get_at
from jdml.sharding.batches.counts import multiply_by_weight
from jdml.tracing.call import make_zeros
from jdml.tracing.interpret import Environment
from jdml.tracing.signature import get_shape_and_dtype

Arrays = list[jax.Array]


class StageFunctions:
    """The ``first``, ``blocks`` and ``last`` arguments of a pipeline.

    Their ``batch`` is a list of the batched leaves, with the batch dim first, followed by the
    examples' indices. Their ``key`` is unused, since the loss's PRNG keys arrive as inputs.

    A jaxpr is valid only in the mesh context of its trace, and the stage axis is manual inside the
    pipeline. The loss is therefore traced and segmented again there.

    Args:
      outer_model: The model as segmented outside the pipeline, which determined the weight layout.
      split_again: A function that traces and segments the loss again.
      sample_dims: The batch dim that the loss expects in each array of ``batch``.
      means: The indices of the outputs that are means, and so are weighted by the loss's count.
    """

    def __init__(
        self,
        outer_model: SegmentedModel,
        split_again: Callable[[], SegmentedModel],
        sample_dims: Sequence[int],
        means: Collection[int],
    ) -> None:
        self._outer_model = outer_model
        self._split_again = split_again
        self._sample_dims = sample_dims
        self._means = means

    @functools.cached_property
    def _model(self) -> SegmentedModel:
        model = self._split_again()
        if _describe_interface(model) != _describe_interface(self._outer_model):
            raise ValueError(
                "pipeline: two traces of the loss have different layers. It must not depend on "
                "Python's random numbers, or on state that it changes."
            )
        return model

    @property
    def blocks(self) -> list[LayerKind]:
        """One block per layer group. A block's parameters are the list of one layer's inputs."""
        return [
            LayerKind(functools.partial(self._run_layer, index), group.layer_indices, str(index))
            for index, group in enumerate(self._outer_model.groups)
        ]

    def first(self, others: PyTree, batch: Arrays, key: Any) -> Message:
        """Runs the code before the layers. ``others["ends"]`` holds the model's ``end_inputs``."""
        model = self._model
        values = self._bind_inputs(model.end_inputs, others["ends"], batch)
        return self._run_segment(
            {0: model.first}, 0, values, make_zeros(model.message_layout.shapes)
        )

    def _run_layer(
        self, group_index: int, inputs: Arrays, x: Message, batch: Arrays, key: Any, index: Any
    ) -> Message:
        """Runs one layer of a group. ``index`` is the layer's traced index in the model."""

        def run(variant: LayerVariant) -> Message:
            variant_inputs = [inputs[column] for column in variant.inputs.values()]
            values = self._bind_inputs(list(variant.inputs), variant_inputs, batch)
            return self._run_segment(
                variant.layers, index, values, x, checkpoints=len(variants) == 1
            )

        variants = self._model.groups[group_index].variants
        if len(variants) == 1:
            return run(variants[0])
        variant_by_layer = np.zeros(len(self._model.layers), np.int32)
        for position, variant in enumerate(variants):
            variant_by_layer[list(variant.layers)] = position
        branches = [functools.partial(run, variant) for variant in variants]
        switch = functools.partial(
            jax.lax.switch, get_at(jnp.asarray(variant_by_layer), index), branches
        )
        # Without a checkpoint, the switch would save copies of its weights for each micro-batch.
        return jax.checkpoint(switch, policy=_get_remat_policy(variants))()

    def last(self, others: PyTree, x: Message, batch: Arrays, key: Any) -> tuple[jax.Array, Any]:
        """Returns the loss, and the other averaged outputs as metrics keyed by output index."""
        model, layout = self._model, self._model.message_layout
        values = self._bind_inputs(model.end_inputs, others["ends"], batch)
        values |= {read: layout.read(x, read, layout.slots[read]) for read in model.last.reads}
        results = model.last.run(values, [model.program.outputs[i] for i in model.averaged_outputs])
        outputs = {}
        for index, result in zip(model.averaged_outputs, results, strict=True):
            outputs[index] = jnp.asarray(result, get_accumulator_dtype(jnp.result_type(result)))
        if model.count_output is not None:
            count = jax.lax.stop_gradient(outputs[model.count_output])
            outputs |= multiply_by_weight({i: outputs[i] for i in self._means}, count)
        loss = outputs.pop(next(iter(model.averaged_outputs)))
        return loss, {str(index): output for index, output in outputs.items()}

    def _bind_inputs(self, variables: Sequence[Var], inputs: Arrays, batch: Arrays) -> Environment:
        """Returns an environment with the constants, a segment's inputs, and the batch."""
        model = self._model
        values = dict(model.program.constants)
        values |= zip(variables, map(rewrap_keys, inputs, variables), strict=True)
        for variable, x, dim in zip(model.batch, batch, self._sample_dims, strict=True):
            values[variable] = jnp.moveaxis(x, 0, dim)
        return values

    def _run_segment(
        self,
        segments: dict[int, ModelSegment],
        index: Any,
        values: Environment,
        x: Message,
        checkpoints: bool = True,
    ) -> Message:
        """Runs ``segments[index]`` and returns the updated message.

        The segments are identical, so the instructions of the first one serve for all. Only the
        message slots that they read and write depend on ``index``, which may be traced.
        ``segments`` is keyed by layer index. Below, ``peers`` are the variables that play the same
        role in each segment, so ``peers[0]`` belongs to the instructions that run.
        """
        layout, message = self._model.message_layout, list(x)

        def select_slot(peers: Sequence[Var]) -> Any:
            """Returns the running segment's slot, given the corresponding variable of each."""
            slots = [layout.slots[variable] for variable in peers]
            if len(set(slots)) == 1:
                return slots[0]
            slot_by_layer = np.zeros(max(segments) + 1, np.int32)
            slot_by_layer[list(segments)] = slots
            return get_at(jnp.asarray(slot_by_layer), index)

        for peers in zip(*(segment.reads for segment in segments.values()), strict=True):
            values[peers[0]] = layout.read(x, peers[0], select_slot(peers))
        writes = list(zip(*(layout.writes[segment] for segment in segments.values()), strict=True))
        results = segments[min(segments)].run(values, [peers[0] for peers in writes], checkpoints)
        for peers, result in zip(writes, results, strict=True):
            # A value that only metrics use would get a zero cotangent, which becomes NaN at an
            # infinite derivative such as that of sqrt(0).
            if self._model.differentiated.isdisjoint(peers):
                result = jax.lax.stop_gradient(result)
            layout.write(message, peers[0], select_slot(peers), result)
        return message


def _get_remat_policy(variants: Sequence[LayerVariant]) -> Any:
    """Returns the layers' existing checkpoint policy, or else one that saves dense matmuls."""
    segments = (segment for variant in variants for segment in variant.layers.values())
    checkpoint = next(
        (x for segment in segments for x in segment.instructions.values() if x is not None), None
    )
    return checkpoint.policy if checkpoint else dense_matmuls_policy


def _describe_interface(model: SegmentedModel) -> Any:
    """Returns the input structure, which must match between two traces of the same loss."""

    def describe(variables: Sequence[Var]) -> Any:
        return [(get_shape_and_dtype(x), model.find_origin(x)) for x in variables]

    groups = [(group.layer_indices, list(map(describe, group.columns))) for group in model.groups]
    return describe(model.end_inputs), groups
