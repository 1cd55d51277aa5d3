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
from jdml.partition.pipeline.division import LayerAssignment
from jdml.partition.pipeline.stacks import StackedWeight, stacked
from jdml.rewrite.stages.channels import as_numbers
from jdml.rewrite.stages.model import CutModel, LayerGroup
from jdml.sharding.constrain import without
from jdml.sharding.fit import axes_of, num_parts
from jdml.sharding.paths import leaves_with_paths
from jdml.sharding.rules import entry_of
from jdml.tracing.interpret import Values, bind
from jdml.tracing.primitives import name_of
from jdml.tracing.signature import is_key, signature


class WeightLayout:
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
        model: CutModel,
        division: LayerAssignment,
        params: PyTree,
        specs: Sequence[P],
        mesh: Mesh,
        axis: str,
    ) -> None:
        self._model = model
        self._division = division
        self._mesh = mesh
        self._axis = axis
        self._paths = [path for path, _ in leaves_with_paths(params)]
        self._shapes = [x.shape for x in jax.tree.leaves(params)]
        self._entries = self._padded(specs)

    def _padded(self, specs: Sequence[P]) -> list[tuple[Any, ...]]:
        pairs = zip(specs, self._shapes, strict=True)
        return [(*spec, *[None] * (len(shape) - len(spec))) for spec, shape in pairs]

    def with_specs(self, specs: Sequence[P]) -> "WeightLayout":
        """The same parameters with other specs."""
        new = copy.copy(self)
        new._entries = self._padded(specs)
        return new

    def specs_with_stages(self, by_layer: bool) -> list[P]:
        """The specs, with the stage axis added to the parameters of the layers.

        With ``by_layer``, the weights of a scan are split by layer if that puts each on its stage.
        All others are spread (see ``jdml.partition.pipeline.stacks``).
        """
        model, specs = self._model, [P(*entries) for entries in self._entries]
        of_ends = {origin.leaf for origin in map(model.origin, model.ends) if origin}
        for kind in model.kinds:
            division = self._division.among(kind.numbers)
            for column in kind.columns:
                array, leaves = model.array_of(column), model.leaves_of(column)
                whole = None if array is None else model.origin(array)
                if whole and by_layer and division.equal and division.chunks == 1:
                    specs[whole.leaf] = self._with_stages(whole.leaf, whole.dims[:1])
                    continue
                for leaf, dims in filter(None, map(model.origin, column)):
                    # All layers get the spec of the first. Vectors are too small to be worth it.
                    if leaf not in of_ends:
                        like = leaves[0] if leaves else leaf
                        specs[leaf] = self._with_stages(like, dims if len(dims) > 1 else ())
        return specs

    def _with_stages(self, leaf: int, dims: Sequence[int]) -> P:
        """The leaf's spec with the stage axis on one of these dims, if it divides any."""
        entries, shape = list(self._entries[leaf]), self._shapes[leaf]
        sizes = {dim: shape[dim] // num_parts(entries[dim], self._mesh) for dim in dims}
        fitting = [dim for dim in dims if sizes[dim] % self._division.num_stages == 0]
        if fitting:
            dim = max(fitting, key=lambda dim: (entries[dim] is None, sizes[dim]))
            entries[dim] = entry_of((*axes_of(entries[dim]), self._axis))
        return P(*entries)

    def _spec_of(self, variable: Any) -> P:
        if (origin := self._model.origin(variable)) is None:
            return P()
        return P(*(self._entries[origin.leaf][dim] for dim in origin.dims))

    def _stack(self, kind: LayerGroup, column: Sequence[Any]) -> StackedWeight:
        paths = tuple(self._paths[leaf] for leaf in self._model.leaves_of(column) or ())
        division = self._division.among(kind.numbers)
        return StackedWeight(division, self._spec_of(column[0]), self._mesh, self._axis, paths)

    @property
    def stacks(self) -> dict[str, list[StackedWeight]]:
        """The stack of each column, by the number of its kind."""
        kinds = enumerate(self._model.kinds)
        return {str(i): [self._stack(kind, x) for x in kind.columns] for i, kind in kinds}

    @property
    def pipeline_specs(self) -> PyTree:
        """The specs of :meth:`for_pipeline`."""
        ends = [without(self._spec_of(x), frozenset({self._axis})) for x in self._model.ends]
        return {"ends": ends, "layers": jax.tree.map(lambda stack: stack.spec, self.stacks)}

    @property
    def variables(self) -> list[Any]:
        """The variables whose values :meth:`for_pipeline` needs."""
        found = list(self._model.ends)
        for column in (x for kind in self._model.kinds for x in kind.columns):
            array = self._model.array_of(column)
            found += column if array is None else [array]
        return found

    def for_pipeline(self, values: Values) -> PyTree:
        """The parameters of the pipeline, with every layer's inputs on its stage."""
        layers = {
            str(number): [self._arranged(kind, column, values) for column in kind.columns]
            for number, kind in enumerate(self._model.kinds)
        }
        return {"ends": [as_numbers(values[x]) for x in self._model.ends], "layers": layers}

    def _arranged(self, kind: LayerGroup, column: Sequence[Any], values: Values) -> jax.Array:
        stack, array = self._stack(kind, column), self._model.array_of(column)
        if stack.paths:
            return stacked(stack, [as_numbers(values[x]) for x in column])
        if array is None:
            return stack.arrange(as_numbers(self._by_layer(column, values)))
        layers = as_numbers(values[array])
        if self._axis in axes_of(next(iter(self._spec_of(array)), None)):  # on their stages already
            return stack.constrain(stack.division.arrange(layers), stack.spec)
        return stack.arrange(layers)

    def _by_layer(self, column: Sequence[Any], values: Values) -> jax.Array:
        """The column as one array ``[layers, ...]``."""
        makers = list(filter(None, map(self._model.program.makers.get, column)))
        folds = [signature(x) for x in makers if name_of(x) == "random_fold_in"]
        if len(folds) < len(column) or len(set(folds)) > 1:
            rows = [jnp.asarray(values[x], x.aval.dtype) for x in column]
            # The compiler for GPUs would spend minutes on fusing the hashes of all keys into one.
            return jnp.stack(jax.lax.optimization_barrier(rows) if is_key(rows[0]) else rows)
        # Flax derives each layer's dropout keys in this way, and one hash can serve all layers.
        operands = zip(*(maker.invars for maker in makers), strict=True)
        fold_all = jax.vmap(functools.partial(bind, makers[0]))
        return fold_all([self._by_layer(x, values) for x in operands])[0]
