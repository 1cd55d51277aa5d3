"""The parts of a cut model as the three functions of ``jdml.partition.pipeline``."""

import functools
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import Var

from jdml._typing import PyTree
from jdml.partition.pipeline import LayerKind
from jdml.partition.pipeline.stage import get_accumulator_dtype, get_at, make_zeros
from jdml.rewrite.stages.channels import Message, rewrap_keys
from jdml.rewrite.stages.segmented_model import LayerVariant, SegmentedModel
from jdml.rewrite.stages.segments import ModelSegment
from jdml.sharding.counts import with_count
from jdml.tracing.interpret import Environment
from jdml.tracing.signature import get_shape_and_dtype

Arrays = list[jax.Array]


class StageFunctions:
    """Runs the parts. A batch is a list: the leaves with samples in dim 0, and their positions.

    A jaxpr holds only for the mesh in which it was traced, and inside the pipeline the stage axis
    is manual. So the loss is cut once more there.

    Args:
      outside: The model as it was cut outside the pipeline, which has laid out the weights.
      cut: Cuts it again.
      sample_dims: The dim in which the loss expects the samples of each array of the batch.
    """

    def __init__(
        self, outside: SegmentedModel, cut: Callable[[], SegmentedModel], sample_dims: Sequence[int]
    ) -> None:
        self._outer_model = outside
        self._split_again = cut
        self._sample_dims = sample_dims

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
        """One for each kind of layer; its entry of the stack is a list with the kind's columns."""
        return [
            LayerKind(functools.partial(self._run_layer, number), kind.layer_indices, str(number))
            for number, kind in enumerate(self._outer_model.groups)
        ]

    def first(self, others: PyTree, batch: Arrays, key: Any) -> Message:
        """What comes before the layers; ``others["ends"]`` are the values of ``CutModel.ends``."""
        model = self._model
        values = self._bind_inputs(model.end_inputs, others["ends"], batch)
        return self._run_segment(
            {0: model.first}, 0, values, make_zeros(model.message_layout.shapes)
        )

    def _run_layer(
        self, kind_number: int, inputs: Arrays, x: Message, batch: Arrays, key: Any, number: Any
    ) -> Message:
        def run(variant: LayerVariant) -> Message:
            own = [inputs[column] for column in variant.inputs.values()]
            values = self._bind_inputs(list(variant.inputs), own, batch)
            return self._run_segment(
                variant.layers, number, values, x, checkpoints=len(variants) == 1
            )

        variants = self._model.groups[kind_number].variants
        if len(variants) == 1:
            return run(variants[0])
        table = np.zeros(len(self._model.layers), np.int32)
        for position, variant in enumerate(variants):
            table[list(variant.layers)] = position
        branches = [functools.partial(run, variant) for variant in variants]
        switch = functools.partial(jax.lax.switch, get_at(jnp.asarray(table), number), branches)
        # Without a checkpoint around it, a switch keeps copies of its weights for each micro-batch.
        return jax.checkpoint(switch, policy=_get_remat_policy(variants))()

    def last(self, others: PyTree, x: Message, batch: Arrays, key: Any) -> tuple[jax.Array, Any]:
        """The loss, and the other averaged outputs as metrics, under their numbers."""
        model, channels = self._model, self._model.message_layout
        values = self._bind_inputs(model.end_inputs, others["ends"], batch)
        values |= {read: channels.read(x, read, channels.slots[read]) for read in model.last.reads}
        results = model.last.run(values, [model.program.outputs[i] for i in model.averaged_outputs])
        loss, *rest = (jnp.asarray(x, get_accumulator_dtype(jnp.result_type(x))) for x in results)
        metrics = dict(zip(map(str, list(model.averaged_outputs)[1:]), rest, strict=True))
        if model.count_output is None:
            return loss, metrics
        count = metrics.pop(str(model.count_output))
        return loss, with_count(metrics, count)

    def _bind_inputs(self, variables: Sequence[Var], inputs: Arrays, batch: Arrays) -> Environment:
        model = self._model
        values = dict(model.program.constants)
        values |= zip(variables, map(rewrap_keys, inputs, variables), strict=True)
        for variable, x, dim in zip(model.batch, batch, self._sample_dims, strict=True):
            values[variable] = jnp.moveaxis(x, 0, dim)
        return values

    def _run_segment(
        self,
        parts: dict[int, ModelSegment],
        number: Any,
        values: Environment,
        x: Message,
        checkpoints: bool = True,
    ) -> Message:
        """Runs ``parts[number]`` by the instructions of the first of these equal parts."""
        channels, message = self._model.message_layout, list(x)

        def row_among(peers: Sequence[Var]) -> Any:
            rows = [channels.slots[variable] for variable in peers]
            if len(set(rows)) == 1:
                return rows[0]
            table = np.zeros(max(parts) + 1, np.int32)
            table[list(parts)] = rows
            return get_at(jnp.asarray(table), number)

        for peers in zip(*(part.reads for part in parts.values()), strict=True):
            values[peers[0]] = channels.read(x, peers[0], row_among(peers))
        writes = list(zip(*(channels.writes[part] for part in parts.values()), strict=True))
        results = parts[min(parts)].run(values, [peers[0] for peers in writes], checkpoints)
        for peers, result in zip(writes, results, strict=True):
            # A gradient of zeros for a metric would become NaN at a slope such as that of sqrt(0).
            if self._model.differentiated.isdisjoint(peers):
                result = jax.lax.stop_gradient(result)
            channels.write(message, peers[0], row_among(peers), result)
        return message


def _get_remat_policy(variants: Sequence[LayerVariant]) -> Any:
    """That of the layers' own checkpoint; without one, the results of their weights are kept."""
    parts = (part for variant in variants for part in variant.layers.values())
    own = next((x for part in parts for x in part.instructions.values() if x is not None), None)
    return own.policy if own else jax.checkpoint_policies.dots_with_no_batch_dims_saveable


def _describe_interface(model: SegmentedModel) -> Any:
    """What two cuts of a loss must share, so that one can take the other's inputs."""

    def described(variables: Sequence[Var]) -> Any:
        return [(get_shape_and_dtype(x), model.find_origin(x)) for x in variables]

    kinds = [(kind.layer_indices, list(map(described, kind.columns))) for kind in model.groups]
    return described(model.end_inputs), kinds
