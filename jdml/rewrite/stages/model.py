"""A loss that is traced on one micro-batch and cut into parts, and where its weights lie."""

import collections
import functools
import itertools
from collections.abc import Callable, Hashable, Iterator, Sequence
from typing import Any, NamedTuple, cast

import jax
import jax.numpy as jnp
from jax.extend.core import Var

from jdml._checks import abridged
from jdml._typing import PyTree
from jdml.partition.batches.differences import Difference, Parts, find_differences
from jdml.partition.pipeline.division import LayerAssignment
from jdml.rewrite.stages.channels import Channels
from jdml.rewrite.stages.draws import check_folded_keys, shapes_of_draws, with_rows_of_draws
from jdml.rewrite.stages.layers import find_layers
from jdml.rewrite.stages.parts import ModelPart, complete_parts, equal_layers
from jdml.sharding.counts import split_count
from jdml.sharding.paths import leaves_with_paths
from jdml.tracing.call import TracedCall, trace_call
from jdml.tracing.flat import FlatProgram, Instruction
from jdml.tracing.flow import with_gradient
from jdml.tracing.primitives import Kind, has_effects, kind_of, name_of
from jdml.tracing.rows.weight_rules import WeightRule
from jdml.tracing.signature import digest_of, type_of
from jdml.tracing.walk import aval_of, shape_of, size_of, source_line


class NoLayersError(ValueError):
    """The model has no stack of layers that stages could share."""


class Call(NamedTuple):
    """A loss with the shapes of its arguments.

    Attributes:
      loss: ``(params, model_state, batch, key) -> (loss, (metrics, model_state))``.
      sample_dims: The dim of the samples in each leaf of the batch, or None.
      axis_names: Axes that the loss may use in collectives, besides those of surrounding maps.
      is_trunk: Whether the loss is a ``Trunk``'s. It then takes only a micro-batch, and its number
        as a fifth argument.
    """

    loss: Callable[..., Any]
    params: PyTree
    model_state: PyTree
    batch: PyTree
    key: Any
    sample_dims: Sequence[int | None]
    axis_names: Sequence[str] = ()
    is_trunk: bool = False

    @property
    def num_samples(self) -> int:
        """The number of samples, which must be the same in all leaves that have samples."""
        leaves = zip(leaves_with_paths(self.batch), self.sample_dims, strict=True)
        sizes = {x.shape[dim]: path for (path, x), dim in leaves if dim is not None}
        if len(sizes) != 1:
            listed = abridged([f"{size} in {path!r}" for size, path in sizes.items()], 3) or "none"
            raise ValueError(
                f"pipeline: micro-batches need one number of samples, but the batch has {listed}. "
                "Give sample_dims=None for leaves that all samples share."
            )
        return next(iter(sizes))

    @property
    def arguments(self) -> tuple[PyTree, ...]:
        """The four arguments of the loss."""
        return self.params, self.model_state, self.batch, self.key

    def differences(self) -> Iterator[Difference]:
        """The results whose means over micro-batches are not those of the whole batch."""
        return find_differences(
            self.loss, self.arguments, self.sample_dims, Parts(), self.axis_names
        )

    def num_positions(self, micro_batches: int) -> int:
        """How many positions are dealt out. The only one of a trunk's micro-batch is its number."""
        return micro_batches if self.is_trunk else self.num_samples

    def traced(self, micro_batches: int = 1) -> TracedCall:
        """The trace for a micro-batch; it also takes the positions of its samples in the batch."""

        def shape(x: Any, dim: int | None = None) -> jax.ShapeDtypeStruct:
            sizes = [n // micro_batches if i == dim else n for i, n in enumerate(jnp.shape(x))]
            return jax.ShapeDtypeStruct(sizes, jnp.result_type(x))

        params, model_state, key = jax.tree.map(shape, (self.params, self.model_state, self.key))
        leaves, structure = jax.tree.flatten(self.batch)
        batch = jax.tree.unflatten(structure, map(shape, leaves, self.sample_dims))
        positions = jax.ShapeDtypeStruct(
            (self.num_positions(micro_batches) // micro_batches,), jnp.uint32
        )
        arguments = (params, model_state, batch, key, positions)
        loss = self.loss if self.is_trunk else lambda *xs: self.loss(*xs[:-1])
        return trace_call(loss, *arguments, axis_names=self.axis_names)


class Origin(NamedTuple):
    """The parameter whose layout a variable has, and which of its dims the variable has."""

    leaf: int
    dims: tuple[int, ...]


class Variant(NamedTuple):
    """Layers that run one program.

    Attributes:
      layers: The layers, by their positions among all.
      inputs: For each input of the first of them, the number of its column in their kind.
    """

    layers: dict[int, ModelPart]
    inputs: dict[Var, int]


class LayerGroup(NamedTuple):
    """Layers with weights of the same shapes, which therefore share their room on a stage.

    Attributes:
      numbers: Their positions among all layers.
      columns: For each input that is not one constant for all, its variable in each layer.
      variants: Their programs.
    """

    numbers: list[int]
    columns: list[tuple[Any, ...]]
    variants: list[Variant]


class _Output:
    """Stands for an output of the trace in the loss's results."""

    def __init__(self, number: int) -> None:
        self.number = number


class CutModel:
    """The parts of a loss. It holds for one shape of the batch, and the mesh of its trace.

    Args:
      call: The loss and its arguments.
      micro_batches: The number of micro-batches.
      whole: ``call.traced()``, the trace for the whole batch; for a trunk, that of a micro-batch.
      part: ``call.traced(micro_batches)``, if the caller has it.

    Attributes:
      program: The flat program for one micro-batch.
      batch: The variables of the batch's leaves with samples, and of the samples' positions.
      averaged: The names of the outputs that the last part computes, by number; the loss is first.
      count: The number of the output that the loss has reported as its count, if it is averaged.
      with_gradient: The variables by which the loss has a gradient.
      first, layers, last: The parts.
      kinds: The kinds of layers.
      ends: The inputs of the first and the last part, except for constants.

    Raises:
      ValueError: the loss has no layers, or cannot be computed in micro-batches.
    """

    def __init__(
        self, call: Call, micro_batches: int, whole: TracedCall, part: TracedCall | None = None
    ) -> None:
        try:
            self.jaxpr = (whole if call.is_trunk else part or call.traced(micro_batches)).jaxpr
        except (TypeError, ValueError, AssertionError) as error:
            raise ValueError(
                f"pipeline: the loss takes {call.num_samples} samples, but fails for a micro-batch "
                f"of {call.num_samples // micro_batches}: {error} Let it read the number of "
                "samples from its batch, and give sample_dims=None for leaves that all share."
            ) from error
        num_params, num_states, num_keys = (
            len(jax.tree.leaves(x)) for x in (call.params, call.model_state, call.key)
        )
        is_sample = [False] * (num_params + num_states)
        is_sample += [dim is not None for dim in call.sample_dims] + [False] * num_keys + [True]
        is_weight = [number < num_params for number in range(len(is_sample))]
        check_folded_keys(whole.jaxpr, self.jaxpr, is_sample)
        jaxpr = with_rows_of_draws(self.jaxpr, shapes_of_draws(whole.jaxpr), call.axis_names)
        self.program = program = FlatProgram(jaxpr, is_weight, is_sample)
        self.batch = [x for x in program.inputs if x in program.from_samples]
        self._leaves = {x: number for number, x in enumerate(program.inputs[:num_params])}
        if effect := next(filter(has_effects, program.instructions), None):
            raise ValueError(
                f"pipeline: the {name_of(effect)} at {source_line(effect)} has a side effect, "
                "which a stage cannot have. Remove it, and return what you want to see as a metric."
            )
        if not (owned := find_layers(program)):
            raise NoLayersError(
                "pipeline: the model has no repeated layers with weights of their own, so every "
                "stage would hold 100 % of its parameters. Use FSDP: the mesh axis 'fsdp'."
            )
        self._sort_outputs(whole)
        results = [program.outputs[i] for i in self.averaged]
        self.with_gradient = with_gradient(program.instructions, results[0])
        parts = complete_parts(program, owned, results)
        self.first, *self.layers, self.last = parts
        self.kinds = self._kinds()
        of_ends = dict.fromkeys((*self.first.inputs, *self.last.inputs))
        self.ends = [x for x in of_ends if not self._is_constant((x,))]

    def _sort_outputs(self, whole: TracedCall) -> None:
        """Notes the outputs that depend on samples; the others are computed outside the stages."""
        outputs = self.program.outputs
        loss, (metrics, state) = whole.rebuild([_Output(i) for i in range(len(outputs))])
        named = leaves_with_paths({"loss": loss, "metrics": metrics, "state": state})
        self.averaged = {
            x.number: path
            for path, x in named
            if isinstance(x, _Output)
            and (x is loss or outputs[x.number] in self.program.from_samples)
        }
        count = getattr(split_count(metrics)[1], "number", None)
        self.count = count if count in self.averaged else None
        for number, path in self.averaged.items():
            aval = whole.jaxpr.out_avals[number]
            is_counter = path.startswith("state") and not jnp.issubdtype(aval.dtype, jnp.floating)
            if is_counter or aval.shape != shape_of(outputs[number]):
                raise ValueError(
                    f"pipeline: the loss returns {path}, a {aval.dtype}{list(aval.shape)} that "
                    "cannot be averaged over micro-batches. Return only means over the samples."
                )

    def _kinds(self) -> list[LayerGroup]:
        groups: dict[Hashable, list[list[int]]] = collections.defaultdict(list)
        for numbers in equal_layers(self.layers, self.batch, self.with_gradient):
            weights = filter(self._is_weight, self.layers[numbers[0]].inputs)
            # The rows of a scan's array stay on their stages only in a column of their own.
            kinds = tuple((type_of(x), *(self.program.row_of(x) or ())[:1]) for x in weights)
            groups[kinds or numbers[0]].append(numbers)
        return list(map(self._kind, groups.values()))

    def _kind(self, groups: list[list[int]]) -> LayerGroup:
        """The kind of these groups of equal layers; their n-th weights lie in one column."""
        columns: dict[Hashable, dict[int, Any]] = {}
        variants = []
        for group in groups:
            variant, weights = Variant({i: self.layers[i] for i in group}, {}), itertools.count()
            for xs in zip(*(layer.inputs for layer in variant.layers.values()), strict=True):
                if not self._is_constant(xs):
                    name = next(weights) if self._is_weight(xs[0]) else (group[0], xs[0])
                    columns.setdefault(name, {}).update(zip(group, xs, strict=True))
                    variant.inputs[xs[0]] = list(columns).index(name)
            variants.append(variant)
        numbers = sorted(number for group in groups for number in group)
        # A layer that lacks an input gets another layer's, and does not read it.
        filled = [tuple(xs.get(i, xs[min(xs)]) for i in numbers) for xs in columns.values()]
        return LayerGroup(numbers, filled, variants)

    def _is_weight(self, variable: Var) -> bool:
        return variable in self.program.from_weights

    def _is_constant(self, variables: Sequence[Var]) -> bool:
        """Whether all variables are the same constant, which a part can close over."""
        values = [self.program.constants.get(x) for x in variables]
        if any(x is None or isinstance(x, jax.core.Tracer) for x in values):
            return False
        return all(x is values[0] for x in values) or len(set(map(digest_of, values))) == 1

    @functools.cached_property
    def channels(self) -> Channels:
        """The form of the message between the parts."""
        equal = (list(x.layers.values()) for kind in self.kinds for x in kind.variants)
        kinds = [[self.first], *equal, [self.last]]
        return Channels([self.first, *self.layers, self.last], kinds)

    def rules_of_terms(self) -> list[WeightRule]:
        """The custom derivatives that get one micro-batch's term of a gradient, but need all."""
        parts = (self.first, *self.layers, self.last)
        inside = dict.fromkeys(x for part in parts for x in part.instructions)
        trained = (x for x in inside if not self.with_gradient.isdisjoint(x.outvars))
        return [rule for x in trained for rule in self.program.rules_in(x)]

    # Where the weights lie

    def leaves_of(self, column: Sequence[Any]) -> list[int] | None:
        """The numbers of the parameters in a column, if it has nothing else: a Python loop."""
        leaves = list(map(self._leaf_of, column))
        return None if None in leaves else cast(list[int], leaves)

    def _leaf_of(self, variable: Var) -> int | None:
        """The number of the parameter that a variable is, also after a custom derivative."""
        origin = self.origin(variable) if variable in self.program.from_rules else None
        if origin and origin.dims == tuple(range(aval_of(self.program.inputs[origin.leaf]).ndim)):
            return origin.leaf
        return self._leaves.get(variable)

    def array_of(self, column: Sequence[Any]) -> Any:
        """The variable whose rows are the column, in order, or None: a scan."""
        rows = [self.program.row_of(x) for x in column]
        if rows[0] is None:
            return None
        array = rows[0][0]
        return array if rows == [(array, i) for i in range(shape_of(array)[0])] else None

    def origin(self, variable: Var) -> Origin | None:
        """The parameter whose elements the variable holds, or an elementwise function of them."""
        if variable in self._leaves:
            return Origin(self._leaves[variable], tuple(range(aval_of(variable).ndim)))
        maker, order = self.program.makers.get(variable), range(aval_of(variable).ndim)
        if row := self.program.row_of(variable):
            source, order = row[0], range(1, aval_of(variable).ndim + 1)
        elif maker is not None and name_of(maker) == "transpose":
            source, order = maker.invars[0], maker.params["permutation"]
        elif maker is not None and (alike := self._weights_like(variable, maker)):
            source = alike[0]
        else:
            return None
        found = self.origin(source)
        return found and found._replace(dims=tuple(found.dims[i] for i in order))

    def _weights_like(self, result: Var, maker: Instruction) -> list[Var]:
        """The operands that may have the layout of a result. A wrong guess changes no value."""
        keeps_dims = kind_of(maker) in (Kind.ELEMENTWISE, Kind.ANNOTATION, Kind.CALL)
        if not keeps_dims or not shape_of(result):  # a scalar may be a sum of thousands of terms
            return []
        # A function of several arrays usually returns them in their order.
        operands = maker.invars[maker.params.get("num_consts", 0) + maker.outvars.index(result) :]
        return [x for x in operands if self._is_weight(x) and shape_of(x) == shape_of(result)]

    def share_of_stage(self, division: LayerAssignment) -> float:
        """The share of the parameters that each stage holds, with its room for other layers."""
        in_layers: set[int] = set()
        held = 0
        for kind in self.kinds:
            room = division.chunks * division.among(kind.numbers).size
            for column in kind.columns:
                if origins := list(filter(None, map(self.origin, column))):
                    in_layers.update(x.leaf for x in origins)
                    held += room * column[0].aval.size
        in_layers -= {x.leaf for x in map(self.origin, self.ends) if x}
        held += sum(size_of(x) for x, leaf in self._leaves.items() if leaf not in in_layers)
        return held / sum(size_of(x) for x in self._leaves)
