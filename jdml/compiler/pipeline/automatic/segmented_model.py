"""Traces a loss on one micro-batch and splits it into the segments that a pipeline runs.

``SegmentedModel`` is the analysis behind ``pipeline_layers``, and the planner uses it too.

The analysis sorts the layers into groups and variants. For example, a transformer that alternates
local and global attention has one group with two variants.
"""

import collections
import functools
import itertools
from collections.abc import Callable, Hashable, Sequence
from typing import Any, NamedTuple, cast

import jax
import jax.numpy as jnp
from jax.extend.core import Var

from jdml._checks import abridged
from jdml._typing import PyTree
from jdml.compiler.analysis.batch_splitting.nonlinear_rules import NonlinearRule
from jdml.compiler.analysis.flat_program import FlatInstruction, FlatProgram
from jdml.compiler.gradient_passes.accumulation.averaging_differences import (
    AveragingDifference,
    AveragingSetup,
    find_differences,
)
from jdml.compiler.pipeline.automatic.channels import MessageSlots
from jdml.compiler.pipeline.automatic.layers import find_layers
from jdml.compiler.pipeline.automatic.random_draws import (
    check_folded_keys,
    get_draw_shapes,
    slice_global_draws,
)
from jdml.compiler.pipeline.automatic.segments import (
    ModelSegment,
    build_segments,
    group_identical_layers,
)
from jdml.compiler.stages.layer_assignment import LayerAssignment
from jdml.sharding.batches.counts import split_count
from jdml.sharding.paths import leaves_with_paths
from jdml.tracing.call import TracedCall, trace_call
from jdml.tracing.dataflow import find_differentiated_variables
from jdml.tracing.primitives import OpKind, get_op_kind, get_primitive_name, has_effects
from jdml.tracing.signature import digest_constant, get_shape_and_dtype
from jdml.tracing.walk import get_aval, get_shape, get_size, source_line


class NoLayersError(ValueError):
    """The model has no repeated layers to distribute over pipeline stages."""


class PipelineLossCall(NamedTuple):
    """A loss function together with its arguments, which may be arrays or shapes.

    Attributes:
      loss: ``(params, model_state, batch, key) -> (loss, (metrics, model_state))``.
      sample_dims: The batch dim of each leaf of the batch, or None for a leaf without one.
      axis_names: Axes that the loss may use in collectives, besides those of enclosing maps.
      is_traced: Whether the loss evaluates a jaxpr, and so takes only these shapes.
      is_per_example_body: Whether the loss accepts only a micro-batch, and takes that micro-batch's
        index as a fifth argument, as does the body of a ``GlobalBatchSplit``.
    """

    loss: Callable[..., Any]
    params: PyTree
    model_state: PyTree
    batch: PyTree
    key: Any
    sample_dims: Sequence[int | None]
    axis_names: Sequence[str] = ()
    is_traced: bool = False
    is_per_example_body: bool = False

    @property
    def num_samples(self) -> int:
        """The batch size, which must be the same in all leaves that have a batch dim."""
        leaves = zip(leaves_with_paths(self.batch), self.sample_dims, strict=True)
        sizes = {x.shape[dim]: path for (path, x), dim in leaves if dim is not None}
        if len(sizes) != 1:
            listed = abridged([f"{size} in {path!r}" for size, path in sizes.items()], 3) or "none"
            raise ValueError(
                f"pipeline: all leaves need the same batch size, but the batch has {listed}. "
                "Give sample_dims=None for leaves that all samples share."
            )
        return next(iter(sizes))

    @property
    def arguments(self) -> tuple[PyTree, ...]:
        """The four arguments of the loss."""
        return self.params, self.model_state, self.batch, self.key

    def find_differences(self, micro_batches: int) -> list[AveragingDifference]:
        """Returns the results whose mean over micro-batches may differ from the global batch's."""
        if micro_batches == 1:
            return []
        arguments = self.abstract_arguments(micro_batches)
        setup = AveragingSetup(micro_batches, checks_balance=True)
        return find_differences(self.loss, arguments, self.sample_dims, setup, self.axis_names)

    def num_positions(self, micro_batches: int) -> int:
        """Returns the length of the index array that is split among micro-batches with the data.

        The array has one index per example, or one per micro-batch if ``is_per_example_body``.
        """
        return micro_batches if self.is_per_example_body else self.num_samples

    def abstract_arguments(self, micro_batches: int = 1) -> tuple[PyTree, ...]:
        """Returns the shapes of the four arguments of the loss, for one micro-batch."""

        def shape(x: Any, dim: int | None = None) -> jax.ShapeDtypeStruct:
            sizes = [n // micro_batches if i == dim else n for i, n in enumerate(jnp.shape(x))]
            return jax.ShapeDtypeStruct(sizes, jnp.result_type(x))

        params, model_state, key = jax.tree.map(shape, (self.params, self.model_state, self.key))
        leaves, structure = jax.tree.flatten(self.batch)
        batch = jax.tree.unflatten(structure, map(shape, leaves, self.sample_dims))
        return params, model_state, batch, key

    def trace(self, micro_batches: int = 1) -> TracedCall:
        """Traces the loss on one micro-batch, with its slice of the index array as a last input."""
        positions = jax.ShapeDtypeStruct(
            (self.num_positions(micro_batches) // micro_batches,), jnp.uint32
        )
        arguments = (*self.abstract_arguments(micro_batches), positions)
        loss = self.loss if self.is_per_example_body else lambda *xs: self.loss(*xs[:-1])
        return trace_call(loss, *arguments, axis_names=self.axis_names)


class ParameterOrigin(NamedTuple):
    """The parameter from which a variable inherits its sharding.

    Attributes:
      leaf: The parameter's index in the flattened tree.
      dims: For each dim of the variable, the corresponding dim of the parameter.
    """

    leaf: int
    dims: tuple[int, ...]


class LayerVariant(NamedTuple):
    """Layers that run an identical program.

    Attributes:
      layers: The layers, keyed by their index in the model.
      inputs: For each input variable of the first layer, the index of its column in the group.
    """

    layers: dict[int, ModelSegment]
    inputs: dict[Var, int]


class LayerGroup(NamedTuple):
    """Layers with weights of the same shapes, which share stacked arrays on the stages.

    Attributes:
      layer_indices: The indices of the layers in the model.
      columns: For each input other than a shared constant, its variable in every layer.
      variants: The distinct programs that these layers run.
    """

    layer_indices: list[int]
    columns: list[tuple[Any, ...]]
    variants: list[LayerVariant]


class _OutputPlaceholder:
    """A pytree leaf that stands for the jaxpr output with index ``number``."""

    def __init__(self, index: int) -> None:
        self.number = index


class SegmentedModel:
    """A loss split into segments, valid for one batch shape and the mesh context of its trace.

    Args:
      call: The loss and its arguments.
      micro_batches: The number of micro-batches.
      reference: ``call.trace()``, the trace for the global batch. If ``call.is_per_example_body``,
        pass the trace for a micro-batch.
      micro_trace: ``call.trace(micro_batches)``, if the caller already has it.

    Attributes:
      program: The inlined and unrolled program for one micro-batch.
      batch: The input variables that have a batch dim, ending with the examples' indices.
      averaged_outputs: The pytree path of each output that the last segment computes, keyed by
        output index. The loss comes first.
      count_output: The index of the output that weights the average, such as a token count, or
        None.
      differentiated: The variables through which the gradient of the loss flows.
      first, layers, last: The segments.
      groups: The layer groups.
      end_inputs: The non-constant inputs of the first and last segments.

    Raises:
      ValueError: The loss has no layers, or cannot be computed in micro-batches.
    """

    def __init__(
        self,
        call: PipelineLossCall,
        micro_batches: int,
        reference: TracedCall,
        micro_trace: TracedCall | None = None,
    ) -> None:
        try:
            self.jaxpr = (
                reference if call.is_per_example_body else micro_trace or call.trace(micro_batches)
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
        # The flat inputs are, in order: parameters, state, batch, key and the index array.
        is_sample = [False] * (num_params + num_states)
        is_sample += [dim is not None for dim in call.sample_dims] + [False] * num_keys + [True]
        is_weight = [index < num_params for index in range(len(is_sample))]
        check_folded_keys(reference.jaxpr, self.jaxpr, is_sample)
        jaxpr = slice_global_draws(self.jaxpr, get_draw_shapes(reference.jaxpr), call.axis_names)
        self.program = program = FlatProgram(jaxpr, is_weight, is_sample)
        self.batch = [x for x in program.inputs if x in program.from_batch]
        self._leaf_indices = {x: index for index, x in enumerate(program.inputs[:num_params])}
        if effect := next(filter(has_effects, program.instructions), None):
            raise ValueError(
                f"pipeline: the {get_primitive_name(effect)} at {source_line(effect)} has a side "
                "effect, which a stage cannot have. Remove it, and return what you want to see as "
                "a metric."
            )
        if not (assigned := find_layers(program)):
            raise NoLayersError(
                "pipeline: the model has no repeated layers with weights of their own, so every "
                "stage would hold 100 % of its parameters. Use FSDP: the mesh axis 'fsdp'."
            )
        self._classify_outputs(reference, micro_batches)
        results = [program.outputs[i] for i in self.averaged_outputs]
        self.differentiated = find_differentiated_variables(program.instructions, results[0])
        segments = build_segments(program, assigned, results)
        self.first, *self.layers, self.last = segments
        self.groups = self._group_layers()
        end_inputs = dict.fromkeys((*self.first.inputs, *self.last.inputs))
        self.end_inputs = [x for x in end_inputs if not self._is_constant((x,))]

    def _classify_outputs(self, reference: TracedCall, micro_batches: int) -> None:
        """Records the batch-dependent outputs. The others are computed outside the stages."""
        outputs = self.program.outputs
        loss, (metrics, state) = reference.rebuild(
            [_OutputPlaceholder(i) for i in range(len(outputs))]
        )
        named = leaves_with_paths({"loss": loss, "metrics": metrics, "state": state})
        self.averaged_outputs = {
            x.number: path
            for path, x in named
            if isinstance(x, _OutputPlaceholder)
            and (x is loss or outputs[x.number] in self.program.from_batch)
        }
        count = getattr(split_count(metrics)[1], "number", None)
        self.count_output = count if count in self.averaged_outputs else None
        for index, path in self.averaged_outputs.items():
            aval = reference.jaxpr.out_avals[index]
            is_counter = path.startswith("state") and not jnp.issubdtype(aval.dtype, jnp.floating)
            if (is_counter and micro_batches > 1) or aval.shape != get_shape(outputs[index]):
                raise ValueError(
                    f"pipeline: the loss returns {path}, a {aval.dtype}{list(aval.shape)} that "
                    "cannot be averaged over micro-batches. Return only means over the samples."
                )

    def _group_layers(self) -> list[LayerGroup]:
        """Groups the layers by the shapes and dtypes of their weights."""
        groups: dict[Hashable, list[list[int]]] = collections.defaultdict(list)
        for indices in group_identical_layers(self.layers, self.batch, self.differentiated):
            weights = filter(self._is_weight, self.layers[indices[0]].inputs)
            # The key includes the array that a scanned weight is sliced from. Its slices can only
            # stay on their stages if no other weights join their column.
            weight_types = tuple(
                (get_shape_and_dtype(x), *(self.program.match_indexing(x) or ())[:1])
                for x in weights
            )
            # A variant without weights forms a separate group.
            groups[weight_types or indices[0]].append(indices)
        return list(map(self._make_group, groups.values()))

    def _make_group(self, identical_layers: list[list[int]]) -> LayerGroup:
        """Builds a group from lists of identical layers. Their n-th weights form one column."""
        # Maps a column's key to {layer index: variable}. A weight's key is its position among the
        # layer's weights, so variants share its column. Any other input gets a key that is unique
        # to its variant.
        columns: dict[Hashable, dict[int, Any]] = {}
        variants = []
        for members in identical_layers:
            variant = LayerVariant({i: self.layers[i] for i in members}, {})
            weight_counter = itertools.count()
            for variables in zip(*(layer.inputs for layer in variant.layers.values()), strict=True):
                if not self._is_constant(variables):
                    column_key = (
                        next(weight_counter)
                        if self._is_weight(variables[0])
                        else (members[0], variables[0])
                    )
                    columns.setdefault(column_key, {}).update(zip(members, variables, strict=True))
                    variant.inputs[variables[0]] = list(columns).index(column_key)
            variants.append(variant)
        indices = sorted(index for members in identical_layers for index in members)
        # A layer that lacks an input gets another layer's input as an unused placeholder.
        filled = [
            tuple(variables.get(i, variables[min(variables)]) for i in indices)
            for variables in columns.values()
        ]
        return LayerGroup(indices, filled, variants)

    def _is_weight(self, variable: Var) -> bool:
        return variable in self.program.from_weights

    def _is_constant(self, variables: Sequence[Var]) -> bool:
        """Checks whether all variables are the same constant, which a segment can close over."""
        values = [self.program.constants.get(x) for x in variables]
        if any(x is None or isinstance(x, jax.core.Tracer) for x in values):
            return False
        return all(x is values[0] for x in values) or len(set(map(digest_constant, values))) == 1

    @functools.cached_property
    def message_layout(self) -> MessageSlots:
        """The layout of the activations that are sent between segments."""
        identical = (list(x.layers.values()) for group in self.groups for x in group.variants)
        variants = [[self.first], *identical, [self.last]]
        return MessageSlots([self.first, *self.layers, self.last], variants)

    def find_per_micro_batch_derivatives(self) -> list[NonlinearRule]:
        """Returns the custom derivatives that need the full gradient but run per micro-batch."""
        segments = (self.first, *self.layers, self.last)
        inside = dict.fromkeys(x for segment in segments for x in segment.instructions)
        trained = (x for x in inside if not self.differentiated.isdisjoint(x.outvars))
        return [rule for x in trained for rule in self.program.find_nonlinear_rules(x)]

    # The following methods map variables back to the parameters that they come from.

    def find_column_leaves(self, column: Sequence[Any]) -> list[int] | None:
        """Returns a column's parameter indices, or None unless every entry is a parameter.

        This recognizes the weights of layers in a Python loop.
        """
        leaves = list(map(self._find_leaf, column))
        return None if None in leaves else cast(list[int], leaves)

    def _find_leaf(self, variable: Var) -> int | None:
        """Returns a variable's parameter index, looking through a custom derivative, or None."""
        origin = (
            self.find_origin(variable) if variable in self.program.nonlinear_rule_results else None
        )
        if origin and origin.dims == tuple(range(get_aval(self.program.inputs[origin.leaf]).ndim)):
            return origin.leaf
        return self._leaf_indices.get(variable)

    def find_stacked_array(self, column: Sequence[Any]) -> Any:
        """Returns ``a`` if the column is ``a[0], ..., a[-1]``, as in a scan, or else None."""
        slices = [self.program.match_indexing(x) for x in column]
        if slices[0] is None:
            return None
        array = slices[0][0]
        return array if slices == [(array, i) for i in range(get_shape(array)[0])] else None

    def find_origin(self, variable: Var) -> ParameterOrigin | None:
        """Traces a variable back to a parameter, or returns None.

        The search passes through indexing, transposes and shape-preserving operations.
        """
        if variable in self._leaf_indices:
            return ParameterOrigin(
                self._leaf_indices[variable], tuple(range(get_aval(variable).ndim))
            )
        # Go back one operation, to `source`. Dim i of the variable is dim order[i] of the source.
        producer, order = self.program.producers.get(variable), range(get_aval(variable).ndim)
        if indexing := self.program.match_indexing(variable):
            source, order = indexing[0], range(1, get_aval(variable).ndim + 1)
        elif producer is not None and get_primitive_name(producer) == "transpose":
            source, order = producer.invars[0], producer.params["permutation"]
        elif producer is not None and (
            candidates := self._find_same_shape_weights(variable, producer)
        ):
            source = candidates[0]
        else:
            return None
        origin = self.find_origin(source)
        return origin and origin._replace(dims=tuple(origin.dims[i] for i in order))

    def _find_same_shape_weights(self, result: Var, producer: FlatInstruction) -> list[Var]:
        """Returns the weight operands that ``result`` is likely to be sharded like.

        A wrong guess affects only the sharding, never a value.
        """
        keeps_dims = get_op_kind(producer) in (OpKind.ELEMENTWISE, OpKind.ANNOTATION, OpKind.CALL)
        # Scalars are skipped, because one may be a sum of thousands of terms to recurse through.
        if not keeps_dims or not get_shape(result):
            return []
        # A function of several arrays usually returns them in their order.
        operands = producer.invars[
            producer.params.get("num_consts", 0) + producer.outvars.index(result) :
        ]
        return [x for x in operands if self._is_weight(x) and get_shape(x) == get_shape(result)]

    def compute_stage_share(self, assignment: LayerAssignment) -> float:
        """Returns the fraction of the parameters that each stage stores, including padding."""
        in_layers: set[int] = set()
        stored = 0
        for group in self.groups:
            layers_per_stage = assignment.chunks * assignment.among(group.layer_indices).size
            for column in group.columns:
                if origins := list(filter(None, map(self.find_origin, column))):
                    in_layers.update(x.leaf for x in origins)
                    stored += layers_per_stage * column[0].aval.size
        # Count a parameter in full if no layer uses it, or if the first or last segment does.
        in_layers -= {x.leaf for x in map(self.find_origin, self.end_inputs) if x}
        stored += sum(
            get_size(x) for x, leaf in self._leaf_indices.items() if leaf not in in_layers
        )
        return stored / sum(get_size(x) for x in self._leaf_indices)
