"""What the planner finds in the trace of a loss; all meshes and all sizes of memory share it."""

import functools
from collections.abc import Callable, Sequence
from typing import Any

import jax

from jdml._typing import PyTree
from jdml.plan.activations import Blocks
from jdml.plan.loss_stages import Layers
from jdml.plan.merged import Merged, merge
from jdml.rewrite.stages.loss import with_model_state
from jdml.rewrite.stages.model import Call
from jdml.sharding.auto.choose import Choice, choose
from jdml.sharding.auto.infer import trace_loss
from jdml.sharding.auto.positions import Positions
from jdml.tracing.graph import Graph

BASIC_AXES = ("data", "fsdp", "model")


class LossAnalysis:
    """Each part is computed when it is first needed, once for the axes on which it depends.

    Args:
      loss_fn: As for ``make_step``.
      shapes: Those of the parameters, the batch and the model's state.
      dims: The dim of the samples in each leaf of the batch.
    """

    def __init__(
        self, loss_fn: Callable[..., Any], shapes: PyTree, dims: Sequence[int | None]
    ) -> None:
        self._loss_fn, self._shapes, self._dims = loss_fn, shapes, dims
        self.choice = functools.cache(self._choice)
        self.positions = functools.cache(self._positions)
        self.merged = functools.cache(self._merged)

    @functools.cached_property
    def graph(self) -> Graph:
        params, batch, model_state = self._shapes
        sample_dims = jax.tree.unflatten(jax.tree.structure(batch), self._dims)
        return trace_loss(self._loss_fn, params, batch, model_state, BASIC_AXES, sample_dims)

    @functools.cached_property
    def blocks(self) -> Blocks:
        return Blocks(self.graph)

    def layers(self) -> Layers:
        """The repeated layers; raises ``ValueError`` if the loss cannot be a pipeline."""
        if isinstance(layers := self._layers_or_reason, str):
            raise ValueError(layers)
        return layers

    @functools.cached_property
    def _layers_or_reason(self) -> Layers | str:
        graph, (params, batch, model_state) = self.graph, self._shapes
        loss = with_model_state(self._loss_fn, model_state is not None)
        key = jax.eval_shape(jax.random.key, 0)
        call = Call(loss, params, model_state, batch, key, self._dims, BASIC_AXES)
        try:
            return Layers(call, graph)
        except ValueError as error:
            return str(error)

    def _choice(self, model: int) -> Choice:
        """It lacks ``fsdp``: which dim of a weight that splits is slow to find, and costs alike."""
        return choose(self.graph, {"model": model})

    def _positions(self, seq: int) -> Positions | None:
        """None unless all attention of the graph is jdml's."""
        positions = Positions(self.graph, seq)
        return positions if positions.longest and not positions.other_attention() else None

    def _merged(self, model: int, positions: Positions | None, has_stages: bool) -> Merged:
        in_stages = self.layers().arrays if has_stages else ()
        return merge(self.graph, self.choice(model), positions, in_stages)


def analysis_of(
    loss_fn: Callable[..., Any], shapes: PyTree, dims: Sequence[int | None]
) -> LossAnalysis:
    """The analysis, which the latest calls with equal arguments share."""
    leaves, structure = jax.tree.flatten(shapes)
    return _cached(loss_fn, structure, tuple(leaves), tuple(dims))


@functools.lru_cache(maxsize=2)  # for two rewrites of one loss
def _cached(
    loss_fn: Callable[..., Any], structure: Any, leaves: tuple[Any, ...], dims: tuple[Any, ...]
) -> LossAnalysis:
    return LossAnalysis(loss_fn, jax.tree.unflatten(structure, leaves), dims)
