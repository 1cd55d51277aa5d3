"""The loss of a decoder on any mesh.

Parameters and batches have the same form on every mesh: layers are stacked in the model's order,
and tokens are in the order of the text. The loss itself arranges the layers for a pipeline, and the
tokens for a sharded sequence. So a checkpoint resumes on any mesh, and optimizers, adapters and the
export need not know about either. Only frozen parameters on unequal stages have another form.

Stages are unequal if they have different numbers of layers, or of layers of one kind.
A mesh axis shards an array only into equal parts. Such a model is therefore stored as for FSDP,
with the stage axis on the dim ``embed``. The loss sends each trained layer to its stage in every
step, and its gradient back. Frozen parameters are sent once, before the first step.
"""

import dataclasses
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from flax import nnx
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from jdml import plan
from jdml._typing import FrozenSelector, PyTree
from jdml.compiler.gradient_passes.frozen import split_frozen
from jdml.compiler.stages.layer_assignment import LayerAssignment
from jdml.models import Transformer, training_loss
from jdml.models.attention import unzigzag, zigzag
from jdml.partition.pipeline import Pipeline
from jdml.plan.decoder.sharding import decoder_pipeline, has_equal_stages
from jdml.sharding.constrain import manual_axes, remove_spec_axes


class UnequalStages:
    """Converts parameters between the stored layout and the layout of ``Pipeline.arrange``.

    Args:
      pipe: The pipeline.
      params: The model's parameters, or their shapes, with shardings.
      frozen: As for :func:`jdml.train.make_step`.
    """

    def __init__(self, pipe: Pipeline, params: PyTree, frozen: FrozenSelector | None) -> None:
        # False marks a leaf without a layer assignment; None would vanish in flattening.
        assignments = jax.tree.map(lambda _: False, params)
        assignments[pipe.stack] = pipe.kinds.of_leaves(params[pipe.stack])
        leaves, self._treedef = jax.tree.flatten(params)
        self._leaves = [
            _Leaf(x.sharding, assignment or None, pipe.axis)
            for x, assignment in zip(leaves, jax.tree.leaves(assignments), strict=True)
        ]
        self._is_frozen = (
            split_frozen(params, frozen).is_frozen if frozen else [False] * len(leaves)
        )

    def for_steps(self, params: PyTree) -> PyTree:
        """Moves the frozen parameters to their stages, and deletes the original arrays."""
        return self._map(params, True, lambda leaf, x: _moved(leaf.arrange, x, leaf.on_stages))

    def for_pipeline(self, params: PyTree) -> PyTree:
        """Inside a step, arranges the trained parameters of :meth:`for_steps` as well."""
        return self._map(params, False, _Leaf.arrange)

    def for_model(self, params: PyTree) -> PyTree:
        """The inverse of :meth:`for_steps`, which also deletes the given frozen parameters."""
        return self._map(params, True, lambda leaf, x: _moved(leaf.restore, x, leaf.stored))

    def _map(self, params: PyTree, frozen: bool, f: Callable[[_Leaf, Any], Any]) -> PyTree:
        """Applies ``f`` to the frozen leaves if ``frozen``, and else to the trained ones."""
        leaves = zip(self._leaves, jax.tree.leaves(params), self._is_frozen, strict=True)
        new = [f(leaf, x) if is_frozen == frozen else x for leaf, x, is_frozen in leaves]
        return jax.tree.unflatten(self._treedef, new)


class _Leaf:
    """The shardings of a parameter on its way from storage to its stage.

    Attributes:
      assignment: The assignment of its layers to stages; None outside the stack of layers.
      stored: The sharding in the model, where stacked layers are ``[layers, ...]``.
      spread: The same sharding for the arranged shape ``[chunks, stages, layers per chunk, ...]``.
      on_stages: The final sharding, in which each stage holds only its own layers.
    """

    def __init__(
        self, stored: NamedSharding, assignment: LayerAssignment | None, axis: str
    ) -> None:
        self.stored, self.assignment = stored, assignment
        spec = remove_spec_axes(stored.spec, frozenset({axis}))
        self.on_stages = stored.update(spec=P(None, axis, *spec) if assignment else spec)
        # Layers are padded while every device has a slice of each, so that one all-to-all follows.
        self.spread = stored.update(spec=P(None, None, *stored.spec))

    def arrange(self, x: jax.Array) -> jax.Array:
        if self.assignment is None:
            return x
        return _constrained(_constrained(self.assignment.arrange(x), self.spread), self.on_stages)

    def restore(self, x: jax.Array) -> jax.Array:
        if self.assignment is None:
            return x
        return self.assignment.restore(_constrained(x, self.spread))


def _constrained(x: jax.Array, where: NamedSharding) -> jax.Array:
    # In a step the axis of the workers may be manual, and then only a spec without a mesh works.
    return jax.lax.with_sharding_constraint(x, where.spec if manual_axes() else where)


def _moved(f: Callable[[jax.Array], jax.Array], x: Any, where: NamedSharding) -> Any:
    """Returns ``f(x)`` sharded as ``where``. Deletes ``x`` to avoid holding the model twice."""
    if isinstance(x, jax.ShapeDtypeStruct):
        return jax.eval_shape(f, x).update(sharding=where)
    moved = jax.block_until_ready(jax.jit(f, out_shardings=where)(x))
    if moved is not x:
        x.delete()
    return moved


Batch = dict[str, jax.Array]


@dataclasses.dataclass(frozen=True)
class DecoderProgram:
    """A decoder's parameters and loss function, as passed to ``jdml.Trainer``.

    Attributes:
      params: The model's parameters, or their shapes, on the mesh.
      loss_fn: Its value is the cross-entropy alone; its gradient includes the penalties of experts.
      frozen: Names the parameters that are not trained.
      graphdef: The model without its parameters.
      stages: Converts frozen parameters, if the stages of a pipeline are unequal.
    """

    params: PyTree
    loss_fn: Callable[..., tuple[jax.Array, Any]]
    frozen: FrozenSelector | None
    graphdef: nnx.GraphDef[Transformer]
    stages: UnequalStages | None

    @property
    def trained(self) -> PyTree:
        """The parameters, with None for the frozen ones."""
        return (
            split_frozen(self.params, self.frozen).trained(self.params)
            if self.frozen
            else self.params
        )

    def model_of(self, params: PyTree) -> Transformer:
        """The model with these parameters: all of them, without a worker dim.

        With unequal stages the frozen parameters move into the model, so no step can follow.
        """
        return nnx.merge(self.graphdef, self.stages.for_model(params) if self.stages else params)


def program_of(
    model: Transformer, mesh: Mesh, sizes: plan.Layout, frozen: FrozenSelector | None = None
) -> DecoderProgram:
    """Builds the parameters and loss function of a sharded model, which may be abstract.

    No array is placed, unless a pipeline has unequal stages. Then the frozen parameters move from
    ``model`` to their stages, until ``model_of`` returns them.
    """
    graphdef, state = nnx.split(model)
    zigzag_shards = sizes.seq if model.config.seq_order == "zigzag" else 1
    params, pipe, stages = nnx.to_pure_dict(state), None, None
    if sizes.stage > 1:
        shapes = jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype), state)
        pipe = decoder_pipeline(nnx.merge(graphdef, shapes), sizes, mesh)
        if not has_equal_stages(model.config, sizes):
            stages = UnequalStages(pipe, params, frozen)
            params = stages.for_steps(params)

    def objective(params: PyTree, batch: Batch, key: jax.Array | None) -> tuple[jax.Array, Any]:
        batch = in_zigzag_order(batch, zigzag_shards)
        if pipe is not None:
            return pipe(stages.for_pipeline(params) if stages else pipe.arrange(params), batch, key)
        return training_loss(
            nnx.merge(graphdef, params),
            batch["inputs"],
            batch["targets"],
            batch.get("weights"),
            segment_ids=batch.get("segment_ids"),
            places=batch.get("places"),
            key=key,
        )

    def loss_fn(
        params: PyTree, batch: Batch, key: jax.Array | None, training: bool = True
    ) -> tuple[jax.Array, Any]:
        total, metrics = objective(params, batch, key if training else None)
        if model.config.num_experts is None:
            return total, metrics
        value, cross_entropy = jax.lax.stop_gradient((total, metrics["next_token_loss"]))
        # `total - value` is 0, with the gradient of the total.
        return cross_entropy + (total - value), metrics | {"experts.penalty": value - cross_entropy}

    return DecoderProgram(params, loss_fn, frozen, graphdef, stages)


def in_zigzag_order(batch: Batch, parts: int) -> Batch:
    """Reorders the tokens for zigzag context parallelism over ``parts`` sequence shards.

    If the batch has ``places``, the positions with a loss, they are remapped to the new order.
    """
    if parts == 1:
        return batch
    if "places" not in batch:
        return {name: zigzag(x, parts) for name, x in batch.items()}
    moved = {name: zigzag(batch[name], parts) for name in batch.keys() & {"inputs", "segment_ids"}}
    new_places = unzigzag(jnp.arange(batch["inputs"].shape[1]), parts, dim=0)
    return {**batch, **moved, "places": new_places[batch["places"]]}
