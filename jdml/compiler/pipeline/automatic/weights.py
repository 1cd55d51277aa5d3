"""Shards the parameters of an automatically pipelined model.

Between steps, the parameters keep the user's pytree structure, and ``specs_with_stages`` gives
their sharding. The pipeline engine instead needs the weights stacked across layers, with each layer
on its stage. ``make_pipeline_params`` performs that conversion.

Each column becomes one stacked array. The inputs of the ends are replicated across the stages.

A variable's *origin* is the parameter from which it derives: ``origin.leaf`` is the parameter's
leaf index, and ``origin.dims`` has the parameter's dim for each dim of the variable.
"""

import copy
import functools
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.sharding import Mesh
from jax.sharding import PartitionSpec as P

from jdml._typing import PyTree
from jdml.compiler.pipeline.automatic.channels import unwrap_keys
from jdml.compiler.pipeline.automatic.segmented_model import LayerGroup, SegmentedModel
from jdml.compiler.stages.layer_assignment import LayerAssignment
from jdml.compiler.stages.stacked_weights import StackedWeight, stack_weights
from jdml.sharding.constrain import remove_spec_axes
from jdml.sharding.paths import leaves_with_paths
from jdml.sharding.rules import axes_to_entry
from jdml.sharding.trees.divisibility import count_shards, entry_to_axes
from jdml.tracing.interpret import Environment, bind
from jdml.tracing.primitives import get_primitive_name
from jdml.tracing.signature import equation_signature, is_prng_key


class StageWeightSpecs:
    """The sharding of a model's parameters on a mesh with a stage axis.

    Args:
      model: The loss, split into layers.
      assignment: The assignment of layers to stages.
      params: The parameters, or their shapes.
      specs: The spec of each parameter leaf, in order.
      mesh, axis: The mesh and the name of its stage axis.
    """

    def __init__(
        self,
        model: SegmentedModel,
        assignment: LayerAssignment,
        params: PyTree,
        specs: Sequence[P],
        mesh: Mesh,
        axis: str,
    ) -> None:
        self._model = model
        self._assignment = assignment
        self._mesh = mesh
        self._axis = axis
        self._paths = [path for path, _ in leaves_with_paths(params)]
        self._shapes = [x.shape for x in jax.tree.leaves(params)]
        self._spec_entries = self._pad_specs(specs)

    def _pad_specs(self, specs: Sequence[P]) -> list[tuple[Any, ...]]:
        pairs = zip(specs, self._shapes, strict=True)
        return [(*spec, *[None] * (len(shape) - len(spec))) for spec, shape in pairs]

    def with_specs(self, specs: Sequence[P]) -> StageWeightSpecs:
        """Returns a copy with different parameter specs."""
        new = copy.copy(self)
        new._spec_entries = self._pad_specs(specs)
        return new

    def specs_with_stages(self, by_layer: bool) -> list[P]:
        """Returns the spec of each leaf, with the stage axis added to the layers' parameters.

        If ``by_layer`` is set, scanned weights are sharded along their layer dim, provided that
        this puts each layer on its stage. Other weights are sharded along one of their own dims, as
        in FSDP (see ``jdml.compiler.stages.stacked_weights``).
        """
        model, specs = self._model, [P(*entries) for entries in self._spec_entries]
        end_leaves = {origin.leaf for origin in map(model.find_origin, model.end_inputs) if origin}
        for group in model.groups:
            assignment = self._assignment.among(group.layer_indices)
            for column in group.columns:
                array = model.find_stacked_array(column)  # not None for layers in a scan
                leaves = model.find_column_leaves(column)  # not None for layers in a Python loop
                scanned = None if array is None else model.find_origin(array)
                if scanned and by_layer and assignment.equal and assignment.chunks == 1:
                    specs[scanned.leaf] = self._add_stage_axis(scanned.leaf, scanned.dims[:1])
                    continue
                for leaf, dims in filter(None, map(model.find_origin, column)):
                    # All layers use the first layer's spec. Vectors are too small to shard.
                    if leaf not in end_leaves:
                        template = leaves[0] if leaves else leaf
                        specs[leaf] = self._add_stage_axis(template, dims if len(dims) > 1 else ())
        return specs

    def _add_stage_axis(self, leaf: int, dims: Sequence[int]) -> P:
        """Returns the leaf's spec with the stage axis on one of ``dims``, if any is divisible.

        Dims that are not sharded yet are preferred, and then larger ones.
        """
        entries, shape = list(self._spec_entries[leaf]), self._shapes[leaf]
        sizes = {dim: shape[dim] // count_shards(entries[dim], self._mesh) for dim in dims}
        divisible = [dim for dim in dims if sizes[dim] % self._assignment.num_stages == 0]
        if divisible:
            dim = max(divisible, key=lambda dim: (entries[dim] is None, sizes[dim]))
            entries[dim] = axes_to_entry((*entry_to_axes(entries[dim]), self._axis))
        return P(*entries)

    def _get_spec(self, variable: Any) -> P:
        if (origin := self._model.find_origin(variable)) is None:
            return P()
        return P(*(self._spec_entries[origin.leaf][dim] for dim in origin.dims))

    def _describe_stack(self, group: LayerGroup, column: Sequence[Any]) -> StackedWeight:
        paths = tuple(self._paths[leaf] for leaf in self._model.find_column_leaves(column) or ())
        assignment = self._assignment.among(group.layer_indices)
        return StackedWeight(assignment, self._get_spec(column[0]), self._mesh, self._axis, paths)

    @property
    def stacks(self) -> dict[str, list[StackedWeight]]:
        """The description of each column's stacked array, keyed by group index."""
        groups = enumerate(self._model.groups)
        return {
            str(i): [self._describe_stack(group, x) for x in group.columns] for i, group in groups
        }

    @property
    def pipeline_specs(self) -> PyTree:
        """The specs for the result of :meth:`make_pipeline_params`."""
        ends = [
            remove_spec_axes(self._get_spec(x), frozenset({self._axis}))
            for x in self._model.end_inputs
        ]
        return {"ends": ends, "layers": jax.tree.map(lambda stack: stack.spec, self.stacks)}

    @property
    def variables(self) -> list[Any]:
        """The variables whose values :meth:`make_pipeline_params` needs."""
        variables = list(self._model.end_inputs)
        for column in (x for group in self._model.groups for x in group.columns):
            array = self._model.find_stacked_array(column)
            variables += column if array is None else [array]
        return variables

    def make_pipeline_params(self, values: Environment) -> PyTree:
        """Returns the engine's parameter tree, with each layer's inputs placed on its stage."""
        layers = {
            str(index): [self._place_column(group, column, values) for column in group.columns]
            for index, group in enumerate(self._model.groups)
        }
        return {"ends": [unwrap_keys(values[x]) for x in self._model.end_inputs], "layers": layers}

    def _place_column(
        self, group: LayerGroup, column: Sequence[Any], values: Environment
    ) -> jax.Array:
        """Stacks one column and shards it so that each stage holds its layers."""
        stack, array = self._describe_stack(group, column), self._model.find_stacked_array(column)
        if stack.paths:  # Each layer has a separate parameter, as in a Python loop.
            return stack_weights(stack, [unwrap_keys(values[x]) for x in column])
        if array is None:  # The values are computed per layer, like dropout keys.
            return stack.arrange(unwrap_keys(self._stack_column(column, values)))
        layers = unwrap_keys(values[array])
        layer_dim_axes = entry_to_axes(next(iter(self._get_spec(array)), None))
        if self._axis in layer_dim_axes:  # The scanned weights are already on their stages.
            return stack.constrain(stack.division.arrange(layers), stack.spec)
        return stack.arrange(layers)

    def _stack_column(self, column: Sequence[Any], values: Environment) -> jax.Array:
        """Returns the column's values as one array of shape ``[layers, ...]``."""
        producers = list(filter(None, map(self._model.program.producers.get, column)))
        folds = [
            equation_signature(x) for x in producers if get_primitive_name(x) == "random_fold_in"
        ]
        # Stack the values directly, unless all of them come from the same kind of fold_in.
        if len(folds) < len(column) or len(set(folds)) > 1:
            arrays = [jnp.asarray(values[x], x.aval.dtype) for x in column]
            # Without the barrier, the GPU compiler spends minutes fusing the hashes of all keys.
            return jnp.stack(
                jax.lax.optimization_barrier(arrays) if is_prng_key(arrays[0]) else arrays
            )
        # Flax derives each layer's dropout key with fold_in, so one vmapped call serves all layers.
        operands = zip(*(producer.invars for producer in producers), strict=True)
        fold_all = jax.vmap(functools.partial(bind, producers[0]))
        return fold_all([self._stack_column(x, values) for x in operands])[0]
