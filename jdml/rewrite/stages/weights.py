"""Lays out the parameters of a cut model: between steps, and for the pipeline."""

import copy
import functools
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.sharding import Mesh
from jax.sharding import PartitionSpec as P

from jdml._typing import PyTree
from jdml.partition.pipeline.layer_assignment import LayerAssignment
from jdml.partition.pipeline.stacked_weights import StackedWeight, stack_weights
from jdml.rewrite.stages.channels import unwrap_keys
from jdml.rewrite.stages.segmented_model import LayerGroup, SegmentedModel
from jdml.sharding.constrain import remove_spec_axes
from jdml.sharding.divisibility import count_shards, entry_to_axes
from jdml.sharding.paths import leaves_with_paths
from jdml.sharding.rules import axes_to_entry
from jdml.tracing.interpret import Environment, bind
from jdml.tracing.primitives import name_of
from jdml.tracing.signature import equation_signature, is_prng_key


class StageWeightLayout:
    """The parameters of a model on a mesh with stages.

    Args:
      model: The cut model.
      division: Its layers in each part.
      params: The parameters, or their shapes.
      specs: The spec of each of their leaves, in order.
      mesh, axis: The mesh and its stage axis.
    """

    def __init__(
        self,
        model: SegmentedModel,
        division: LayerAssignment,
        params: PyTree,
        specs: Sequence[P],
        mesh: Mesh,
        axis: str,
    ) -> None:
        self._model = model
        self._assignment = division
        self._mesh = mesh
        self._axis = axis
        self._paths = [path for path, _ in leaves_with_paths(params)]
        self._shapes = [x.shape for x in jax.tree.leaves(params)]
        self._spec_entries = self._pad_specs(specs)

    def _pad_specs(self, specs: Sequence[P]) -> list[tuple[Any, ...]]:
        pairs = zip(specs, self._shapes, strict=True)
        return [(*spec, *[None] * (len(shape) - len(spec))) for spec, shape in pairs]

    def with_specs(self, specs: Sequence[P]) -> "StageWeightLayout":
        """The same parameters with other specs."""
        new = copy.copy(self)
        new._spec_entries = self._pad_specs(specs)
        return new

    def specs_with_stages(self, by_layer: bool) -> list[P]:
        """The specs, with the stage axis added to the parameters of the layers.

        With ``by_layer``, the weights of a scan are split by layer if that puts each on its stage.
        All others are spread (see ``jdml.partition.pipeline.stacked_weights``).
        """
        model, specs = self._model, [P(*entries) for entries in self._spec_entries]
        of_ends = {origin.leaf for origin in map(model.find_origin, model.end_inputs) if origin}
        for kind in model.groups:
            division = self._assignment.among(kind.layer_indices)
            for column in kind.columns:
                array, leaves = model.find_stacked_array(column), model.find_column_leaves(column)
                whole = None if array is None else model.find_origin(array)
                if whole and by_layer and division.equal and division.chunks == 1:
                    specs[whole.leaf] = self._add_stage_axis(whole.leaf, whole.dims[:1])
                    continue
                for leaf, dims in filter(None, map(model.find_origin, column)):
                    # All layers get the spec of the first. Vectors are too small to be worth it.
                    if leaf not in of_ends:
                        like = leaves[0] if leaves else leaf
                        specs[leaf] = self._add_stage_axis(like, dims if len(dims) > 1 else ())
        return specs

    def _add_stage_axis(self, leaf: int, dims: Sequence[int]) -> P:
        """The leaf's spec with the stage axis on one of these dims, if it divides any."""
        entries, shape = list(self._spec_entries[leaf]), self._shapes[leaf]
        sizes = {dim: shape[dim] // count_shards(entries[dim], self._mesh) for dim in dims}
        fitting = [dim for dim in dims if sizes[dim] % self._assignment.num_stages == 0]
        if fitting:
            dim = max(fitting, key=lambda dim: (entries[dim] is None, sizes[dim]))
            entries[dim] = axes_to_entry((*entry_to_axes(entries[dim]), self._axis))
        return P(*entries)

    def _get_spec(self, variable: Any) -> P:
        if (origin := self._model.find_origin(variable)) is None:
            return P()
        return P(*(self._spec_entries[origin.leaf][dim] for dim in origin.dims))

    def _describe_stack(self, kind: LayerGroup, column: Sequence[Any]) -> StackedWeight:
        paths = tuple(self._paths[leaf] for leaf in self._model.find_column_leaves(column) or ())
        division = self._assignment.among(kind.layer_indices)
        return StackedWeight(division, self._get_spec(column[0]), self._mesh, self._axis, paths)

    @property
    def stacks(self) -> dict[str, list[StackedWeight]]:
        """The stack of each column, by the number of its kind."""
        kinds = enumerate(self._model.groups)
        return {str(i): [self._describe_stack(kind, x) for x in kind.columns] for i, kind in kinds}

    @property
    def pipeline_specs(self) -> PyTree:
        """The specs of :meth:`for_pipeline`."""
        ends = [
            remove_spec_axes(self._get_spec(x), frozenset({self._axis}))
            for x in self._model.end_inputs
        ]
        return {"ends": ends, "layers": jax.tree.map(lambda stack: stack.spec, self.stacks)}

    @property
    def variables(self) -> list[Any]:
        """The variables whose values :meth:`for_pipeline` needs."""
        found = list(self._model.end_inputs)
        for column in (x for kind in self._model.groups for x in kind.columns):
            array = self._model.find_stacked_array(column)
            found += column if array is None else [array]
        return found

    def make_pipeline_params(self, values: Environment) -> PyTree:
        """The parameters of the pipeline, with every layer's inputs on its stage."""
        layers = {
            str(number): [self._place_column(kind, column, values) for column in kind.columns]
            for number, kind in enumerate(self._model.groups)
        }
        return {"ends": [unwrap_keys(values[x]) for x in self._model.end_inputs], "layers": layers}

    def _place_column(
        self, kind: LayerGroup, column: Sequence[Any], values: Environment
    ) -> jax.Array:
        stack, array = self._describe_stack(kind, column), self._model.find_stacked_array(column)
        if stack.paths:
            return stack_weights(stack, [unwrap_keys(values[x]) for x in column])
        if array is None:
            return stack.arrange(unwrap_keys(self._stack_column(column, values)))
        layers = unwrap_keys(values[array])
        if self._axis in entry_to_axes(
            next(iter(self._get_spec(array)), None)
        ):  # on their stages already
            return stack.constrain(stack.division.arrange(layers), stack.spec)
        return stack.arrange(layers)

    def _stack_column(self, column: Sequence[Any], values: Environment) -> jax.Array:
        """The column as one array ``[layers, ...]``."""
        makers = list(filter(None, map(self._model.program.producers.get, column)))
        folds = [equation_signature(x) for x in makers if name_of(x) == "random_fold_in"]
        if len(folds) < len(column) or len(set(folds)) > 1:
            rows = [jnp.asarray(values[x], x.aval.dtype) for x in column]
            # The compiler for GPUs would spend minutes on fusing the hashes of all keys into one.
            return jnp.stack(jax.lax.optimization_barrier(rows) if is_prng_key(rows[0]) else rows)
        # Flax derives each layer's dropout keys in this way, and one hash can serve all layers.
        operands = zip(*(maker.invars for maker in makers), strict=True)
        fold_all = jax.vmap(functools.partial(bind, makers[0]))
        return fold_all([self._stack_column(x, values) for x in operands])[0]
