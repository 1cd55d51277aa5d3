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
from jdml.partition.accumulation.averaging_differences import (
    AveragingDifference,
    AveragingSetup,
    find_differences,
)
from jdml.partition.pipeline.layer_assignment import LayerAssignment
from jdml.rewrite.stages.channels import MessageLayout
from jdml.rewrite.stages.layers import find_layers
from jdml.rewrite.stages.random_draws import check_folded_keys, get_draw_shapes, slice_global_draws
from jdml.rewrite.stages.segments import ModelSegment, build_segments, group_identical_layers
from jdml.sharding.counts import split_count
from jdml.sharding.paths import leaves_with_paths
from jdml.tracing.batch_splitting.nonlinear_rules import NonlinearRule
from jdml.tracing.call import TracedCall, trace_call
from jdml.tracing.dataflow import find_differentiated_variables
from jdml.tracing.flat_program import FlatInstruction, FlatProgram
from jdml.tracing.primitives import OpKind, get_op_kind, has_effects, name_of
from jdml.tracing.signature import digest_constant, get_shape_and_dtype
from jdml.tracing.walk import get_aval, get_shape, get_size, source_line


class NoLayersError(ValueError):
    """The model has no stack of layers that stages could share."""


class PipelineLossCall(NamedTuple):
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
    is_per_example_body: bool = False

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

    def find_differences(self) -> Iterator[AveragingDifference]:
        """The results whose means over micro-batches are not those of the whole batch."""
        return find_differences(
            self.loss, self.arguments, self.sample_dims, AveragingSetup(), self.axis_names
        )

    def num_positions(self, micro_batches: int) -> int:
        """How many positions are dealt out. The only one of a trunk's micro-batch is its number."""
        return micro_batches if self.is_per_example_body else self.num_samples

    def trace(self, micro_batches: int = 1) -> TracedCall:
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
        loss = self.loss if self.is_per_example_body else lambda *xs: self.loss(*xs[:-1])
        return trace_call(loss, *arguments, axis_names=self.axis_names)


class ParameterOrigin(NamedTuple):
    """The parameter whose layout a variable has, and which of its dims the variable has."""

    leaf: int
    dims: tuple[int, ...]


class LayerVariant(NamedTuple):
    """Layers that run one program.

    Attributes:
      layers: The layers, by their positions among all.
      inputs: For each input of the first of them, the number of its column in their kind.
    """

    layers: dict[int, ModelSegment]
    inputs: dict[Var, int]


class LayerGroup(NamedTuple):
    """Layers with weights of the same shapes, which therefore share their room on a stage.

    Attributes:
      numbers: Their positions among all layers.
      columns: For each input that is not one constant for all, its variable in each layer.
      variants: Their programs.
    """

    layer_indices: list[int]
    columns: list[tuple[Any, ...]]
    variants: list[LayerVariant]


class _OutputPlaceholder:
    """Stands for an output of the trace in the loss's results."""

    def __init__(self, number: int) -> None:
        self.number = number


class SegmentedModel:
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
        self,
        call: PipelineLossCall,
        micro_batches: int,
        whole: TracedCall,
        part: TracedCall | None = None,
    ) -> None:
        try:
            self.jaxpr = (
                whole if call.is_per_example_body else part or call.trace(micro_batches)
            ).jaxpr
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
        jaxpr = slice_global_draws(self.jaxpr, get_draw_shapes(whole.jaxpr), call.axis_names)
        self.program = program = FlatProgram(jaxpr, is_weight, is_sample)
        self.batch = [x for x in program.inputs if x in program.from_batch]
        self._leaf_indices = {x: number for number, x in enumerate(program.inputs[:num_params])}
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
        self._classify_outputs(whole)
        results = [program.outputs[i] for i in self.averaged_outputs]
        self.differentiated = find_differentiated_variables(program.instructions, results[0])
        parts = build_segments(program, owned, results)
        self.first, *self.layers, self.last = parts
        self.groups = self._group_layers()
        of_ends = dict.fromkeys((*self.first.inputs, *self.last.inputs))
        self.end_inputs = [x for x in of_ends if not self._is_constant((x,))]

    def _classify_outputs(self, whole: TracedCall) -> None:
        """Notes the outputs that depend on samples; the others are computed outside the stages."""
        outputs = self.program.outputs
        loss, (metrics, state) = whole.rebuild([_OutputPlaceholder(i) for i in range(len(outputs))])
        named = leaves_with_paths({"loss": loss, "metrics": metrics, "state": state})
        self.averaged_outputs = {
            x.number: path
            for path, x in named
            if isinstance(x, _OutputPlaceholder)
            and (x is loss or outputs[x.number] in self.program.from_batch)
        }
        count = getattr(split_count(metrics)[1], "number", None)
        self.count_output = count if count in self.averaged_outputs else None
        for number, path in self.averaged_outputs.items():
            aval = whole.jaxpr.out_avals[number]
            is_counter = path.startswith("state") and not jnp.issubdtype(aval.dtype, jnp.floating)
            if is_counter or aval.shape != get_shape(outputs[number]):
                raise ValueError(
                    f"pipeline: the loss returns {path}, a {aval.dtype}{list(aval.shape)} that "
                    "cannot be averaged over micro-batches. Return only means over the samples."
                )

    def _group_layers(self) -> list[LayerGroup]:
        groups: dict[Hashable, list[list[int]]] = collections.defaultdict(list)
        for numbers in group_identical_layers(self.layers, self.batch, self.differentiated):
            weights = filter(self._is_weight, self.layers[numbers[0]].inputs)
            # The rows of a scan's array stay on their stages only in a column of their own.
            kinds = tuple(
                (get_shape_and_dtype(x), *(self.program.match_indexing(x) or ())[:1])
                for x in weights
            )
            groups[kinds or numbers[0]].append(numbers)
        return list(map(self._make_group, groups.values()))

    def _make_group(self, groups: list[list[int]]) -> LayerGroup:
        """The kind of these groups of equal layers; their n-th weights lie in one column."""
        columns: dict[Hashable, dict[int, Any]] = {}
        variants = []
        for group in groups:
            variant, weights = (
                LayerVariant({i: self.layers[i] for i in group}, {}),
                itertools.count(),
            )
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
        return all(x is values[0] for x in values) or len(set(map(digest_constant, values))) == 1

    @functools.cached_property
    def message_layout(self) -> MessageLayout:
        """The form of the message between the parts."""
        equal = (list(x.layers.values()) for kind in self.groups for x in kind.variants)
        kinds = [[self.first], *equal, [self.last]]
        return MessageLayout([self.first, *self.layers, self.last], kinds)

    def find_per_micro_batch_derivatives(self) -> list[NonlinearRule]:
        """The custom derivatives that get one micro-batch's term of a gradient, but need all."""
        parts = (self.first, *self.layers, self.last)
        inside = dict.fromkeys(x for part in parts for x in part.instructions)
        trained = (x for x in inside if not self.differentiated.isdisjoint(x.outvars))
        return [rule for x in trained for rule in self.program.find_nonlinear_rules(x)]

    # Where the weights lie

    def find_column_leaves(self, column: Sequence[Any]) -> list[int] | None:
        """The numbers of the parameters in a column, if it has nothing else: a Python loop."""
        leaves = list(map(self._find_leaf, column))
        return None if None in leaves else cast(list[int], leaves)

    def _find_leaf(self, variable: Var) -> int | None:
        """The number of the parameter that a variable is, also after a custom derivative."""
        origin = (
            self.find_origin(variable) if variable in self.program.nonlinear_rule_results else None
        )
        if origin and origin.dims == tuple(range(get_aval(self.program.inputs[origin.leaf]).ndim)):
            return origin.leaf
        return self._leaf_indices.get(variable)

    def find_stacked_array(self, column: Sequence[Any]) -> Any:
        """The variable whose rows are the column, in order, or None: a scan."""
        rows = [self.program.match_indexing(x) for x in column]
        if rows[0] is None:
            return None
        array = rows[0][0]
        return array if rows == [(array, i) for i in range(get_shape(array)[0])] else None

    def find_origin(self, variable: Var) -> ParameterOrigin | None:
        """The parameter whose elements the variable holds, or an elementwise function of them."""
        if variable in self._leaf_indices:
            return ParameterOrigin(
                self._leaf_indices[variable], tuple(range(get_aval(variable).ndim))
            )
        maker, order = self.program.producers.get(variable), range(get_aval(variable).ndim)
        if row := self.program.match_indexing(variable):
            source, order = row[0], range(1, get_aval(variable).ndim + 1)
        elif maker is not None and name_of(maker) == "transpose":
            source, order = maker.invars[0], maker.params["permutation"]
        elif maker is not None and (alike := self._find_same_shape_weights(variable, maker)):
            source = alike[0]
        else:
            return None
        found = self.find_origin(source)
        return found and found._replace(dims=tuple(found.dims[i] for i in order))

    def _find_same_shape_weights(self, result: Var, maker: FlatInstruction) -> list[Var]:
        """The operands that may have the layout of a result. A wrong guess changes no value."""
        keeps_dims = get_op_kind(maker) in (OpKind.ELEMENTWISE, OpKind.ANNOTATION, OpKind.CALL)
        if not keeps_dims or not get_shape(result):  # a scalar may be a sum of thousands of terms
            return []
        # A function of several arrays usually returns them in their order.
        operands = maker.invars[maker.params.get("num_consts", 0) + maker.outvars.index(result) :]
        return [x for x in operands if self._is_weight(x) and get_shape(x) == get_shape(result)]

    def compute_stage_share(self, division: LayerAssignment) -> float:
        """The share of the parameters that each stage holds, with its room for other layers."""
        in_layers: set[int] = set()
        held = 0
        for kind in self.groups:
            room = division.chunks * division.among(kind.layer_indices).size
            for column in kind.columns:
                if origins := list(filter(None, map(self.find_origin, column))):
                    in_layers.update(x.leaf for x in origins)
                    held += room * column[0].aval.size
        in_layers -= {x.leaf for x in map(self.find_origin, self.end_inputs) if x}
        held += sum(get_size(x) for x, leaf in self._leaf_indices.items() if leaf not in in_layers)
        return held / sum(get_size(x) for x in self._leaf_indices)
