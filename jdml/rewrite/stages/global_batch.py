"""Lets the stages run the trunk of a loss, so that a pipeline has the whole batch's results.

A pipeline starts a micro-batch's backward pass before it has seen the others. So the tail's
gradient by the trunk's results must be known beforehand, as for any mean or sum. The loss of a
micro-batch is then the dot product of its results with that gradient.

See also ``jdml.partition.accumulation``.
"""

import functools
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn, Var

from jdml._typing import PyTree
from jdml.partition.accumulation.flow import BatchFlow
from jdml.partition.accumulation.split import LARGE_FIXED_BYTES, LossSplit
from jdml.partition.pipeline.stage import get_accumulator_dtype
from jdml.rewrite.stages.segmented_model import PipelineLossCall, SegmentedModel
from jdml.tracing.batch_splitting.derivatives import split_with_derivatives
from jdml.tracing.batch_splitting.forms import BatchChunk, ChunkForm, PartialReduction, SplitDim
from jdml.tracing.batch_splitting.nonlinear_rules import (
    FROM_WEIGHTS,
    find_nonlinear_rules,
    find_nonlinear_rules_in_split,
)
from jdml.tracing.batch_splitting.program import AtomWithForm, ChunkProgram, filter_split_arrays
from jdml.tracing.dataflow import (
    collect_inputs,
    collect_outputs,
    find_dependents,
    find_differentiated_variables,
    find_needed_equations,
    propagate_labels,
)
from jdml.tracing.interpret import Environment, read_values, run_equations
from jdml.tracing.primitives import CUSTOM_DERIVATIVES, OpKind, get_op_kind, name_of
from jdml.tracing.residuals import num_bytes
from jdml.tracing.signature import is_prng_key
from jdml.tracing.walk import describe_location, get_shape


class GlobalBatchSplit:
    """A loss that is cut for ``count`` micro-batches. It holds for the mesh of its trace."""

    def __init__(self, call: PipelineLossCall, count: int) -> None:
        self._call, self._micro_batches, self._global_trace = call, count, call.trace()
        num_weights = len(jax.tree.leaves((call.params, call.model_state)))
        enter = functools.partial(split_with_derivatives, may_defer=True)
        flow = BatchFlow(
            self._global_trace.jaxpr, num_weights, call.sample_dims, count, split_bodies=enter
        )
        self._split, self._program = LossSplit(flow, ()), flow.program
        self._params = flow.weights[: len(jax.tree.leaves(call.params))]

    @functools.cached_property
    def obstacle(self) -> str:
        """Why a pipeline cannot have the whole batch's results, or ""."""
        cut = self._split
        if not cut.report.is_exact:
            return cut.report.reason
        if len(cut.passes) != 1 or self._program.effects:
            return "the loss has a side effect, or no layers"
        # A pipeline has no gradients by its batch, and all stages store its metrics.
        trained = find_dependents(cut.passes[0].prologue, self._params)
        if not trained.isdisjoint([*self._shared_inputs, *(x for x, _ in self._batched_inputs)]):
            return "weights meet the whole batch before the layers"
        if (
            sum(num_bytes(x) for x, _ in filter_split_arrays(self._body.outputs))
            > LARGE_FIXED_BYTES
        ):
            return cut.describe_mixing(cut.epilogue)
        if not self._is_epilogue_linear():
            return cut.describe_mixing(self._loss_epilogue)
        if (call := self._find_weight_derivative_in_stages()) is not None:
            return f"the custom derivative at {describe_location(call)} needs the whole batch"
        return ""

    def _find_weight_derivative_in_stages(self) -> JaxprEqn | None:
        """A rule of weights alone that cannot run before the stages, as in a loop over time."""
        # Most models have none, and need not be cut for this question.
        if not any(
            find_nonlinear_rules_in_split(x, proof) for x, proof in self._body.steps if proof
        ):
            return None
        return next(
            (
                x.call
                for x in self.segment_body().find_per_micro_batch_derivatives()
                if not x.depends_on_batch
            ),
            None,
        )

    @property
    def _body(self) -> ChunkProgram:
        return self._split.passes[0].body

    @functools.cached_property
    def _batched_inputs(self) -> list[tuple[Var, SplitDim]]:
        return filter_split_arrays(self._body.inputs)

    @functools.cached_property
    def _shared_inputs(self) -> list[Var]:
        """What all micro-batches read, apart from parameters and constants."""
        constants = self._program.constants.items()
        known = {*self._params, *(x for x, c in constants if not isinstance(c, jax.core.Tracer))}
        return [x for x, form in self._body.inputs if form is None and x not in known]

    @functools.cached_property
    def _loss_epilogue(self) -> list[Any]:
        return find_needed_equations(self._split.epilogue, self._program.outputs[:1])

    @functools.cached_property
    def _differentiated_outputs(self) -> list[AtomWithForm]:
        """The trunk's results through which the loss has a gradient."""
        used = find_differentiated_variables(self._loss_epilogue, self._program.outputs[0])
        return [(x, form) for x, form in self._body.outputs if x in used]

    @functools.cached_property
    def _custom_derivative_weights(self) -> list[Var]:
        """Weights after a custom derivative, which needs the gradients of both trunk and tail."""
        tail = set(self._split.epilogue)
        in_both = (x for x, proof in self._body.steps if proof is None and x in tail)
        return collect_outputs(
            x for x in in_both if find_nonlinear_rules(x, [FROM_WEIGHTS] * len(x.invars))
        )

    def find_mixing_derivatives(self) -> list[JaxprEqn]:
        """The custom derivatives that combine the activations or gradients of several samples."""
        flow = self._split.flow
        paths = [
            (equation, *inside)
            for equation, inside in flow.analysis.failure_paths.items()
            if equation not in flow.analysis.splits
            and not flow.activations.isdisjoint(equation.outvars)
        ]
        # Of a kernel nothing is known.
        known = (
            path for path in paths if get_op_kind(path[-1]) not in (OpKind.OPAQUE, OpKind.UNKNOWN)
        )
        return [x for path in known for x in path[:-1] if name_of(x) in CUSTOM_DERIVATIVES]

    def _compute_cotangents(self, values: Environment) -> list[jax.Array]:
        """The gradient of the loss by each of its terms."""
        terms = [x for x, _ in self._differentiated_outputs]

        def loss(given: list[jax.Array]) -> jax.Array:
            found = run_equations(
                self._loss_epilogue, values | dict(zip(terms, given, strict=True))
            )
            return found[self._program.outputs[0]]

        return jax.grad(loss)(read_values(values, terms))

    def _is_epilogue_linear(self) -> bool:
        if any(
            form in (PartialReduction.MAX, PartialReduction.MIN)
            for _, form in self._differentiated_outputs
        ):
            return False
        inputs = collect_inputs(self._loss_epilogue, self._program.outputs[:1])
        slopes = jax.make_jaxpr(
            lambda *xs: self._compute_cotangents(dict(zip(inputs, xs, strict=True))),
            axis_env=[(name, 1) for name in self._call.axis_names],
        )(*(x.aval for x in inputs))
        of_trunk = {x for x, _ in self._body.outputs}
        return not any(propagate_labels(slopes, [frozenset({x} & of_trunk) for x in inputs]))

    def make_body_call(
        self, values: Environment | None = None, slopes: Environment | None = None
    ) -> PipelineLossCall:
        """The loss that the stages run, with these arrays or with shapes."""
        whole_terms = [
            x for x, form in self._differentiated_outputs if not isinstance(form, SplitDim)
        ]
        row_terms = filter_split_arrays(self._differentiated_outputs)
        rows = [*self._batched_inputs, *row_terms]

        def arguments(values: Environment, slopes: Environment) -> tuple[PyTree, PyTree]:
            arrays = [
                *(values[x] for x, _ in self._batched_inputs),
                *(slopes[x] for x, _ in row_terms),
            ]
            batch = [
                _reshape_to_stride_1(x, form) for x, (_, form) in zip(arrays, rows, strict=True)
            ]
            return (
                read_values(values, self._shared_inputs),
                read_values(slopes, whole_terms),
            ), batch

        def loss(params: PyTree, shared: PyTree, batch: PyTree, key: Any, number: Any) -> Any:
            part, split = (
                BatchChunk(number.reshape(()), self._micro_batches),
                len(self._batched_inputs),
            )
            pairs = zip(batch, rows, strict=True)
            batch = [
                y.reshape(form.chunk_shape(get_shape(x), part.count)) for y, (x, form) in pairs
            ]
            given = zip(
                (*self._params, *self._shared_inputs),
                jax.tree.leaves((params, shared[0])),
                strict=True,
            )
            inputs: Environment = {
                (x, None): y for x, y in (*self._program.constants.items(), *given)
            }
            inputs.update(zip(self._batched_inputs, batch[:split], strict=True))
            terms = (*whole_terms, *(x for x, _ in row_terms))
            return self._compute_surrogate_loss(
                part, inputs, dict(zip(terms, (*shared[1], *batch[split:]), strict=True))
            )

        if values is None or slopes is None:
            inputs = self._body.inputs
            shared, batch = jax.eval_shape(
                lambda: arguments(_make_zeros(inputs), _make_zeros(self._differentiated_outputs))
            )
        else:
            shared, batch = arguments(values, slopes)
        dims = [form.dim for _, form in rows]
        return self._call._replace(
            loss=loss, model_state=shared, batch=batch, sample_dims=dims, is_per_example_body=True
        )

    def segment_body(self) -> SegmentedModel:
        """The layers of :meth:`part_call`."""
        call = self.make_body_call()
        return SegmentedModel(call, self._micro_batches, call.trace(self._micro_batches))

    def _compute_surrogate_loss(
        self, part: BatchChunk, inputs: Environment, slopes: Environment
    ) -> Any:
        """A loss and metrics whose means over the micro-batches hold all that is needed.

        The weights that the tail shares take the place of the state.
        """
        outputs = self._body.outputs
        arrays = self._body.run(
            part, inputs, extra_outputs=[(x, None) for x in self._custom_derivative_weights]
        )
        results = dict(zip(outputs, arrays, strict=False))
        loss = jnp.zeros((), jnp.float32)
        for x, form in self._differentiated_outputs:
            # An entry that the loss does not select may be infinite, as a masked logit is.
            selected = jnp.where(slopes[x] == 0, 0, _upcast(results[x, form]))
            term = jnp.sum(selected * _upcast(slopes[x])).real
            loss += term * (part.count if form else 1)
        metrics = [
            _encode_as_metric(jax.lax.stop_gradient(y), form, part)
            for (_, form), y in results.items()
        ]
        return loss, (metrics, arrays[len(outputs) :])

    def run(self, in_stages: Callable[[PipelineLossCall], Any]) -> Any:
        """The results of the loss; ``in_stages`` averages those of :meth:`part_call`."""
        call, program = self._call, self._program
        arguments = jax.tree.leaves(call.arguments)
        values = program.constants | dict(zip(program.inputs[:-1], arguments, strict=True))
        run_equations(self._split.passes[0].prologue, values)
        outputs = self._body.outputs
        # The slopes do not depend on the trunk's results, so zeros stand in for these.
        slopes = jax.lax.stop_gradient(self._compute_cotangents(_make_zeros(outputs) | values))
        by_term = {
            x: slope for (x, _), slope in zip(self._differentiated_outputs, slopes, strict=True)
        }
        product, (means, weights) = in_stages(self.make_body_call(values, by_term))
        for (x, form), mean in zip(outputs, jax.lax.stop_gradient(means), strict=True):
            values[x] = _decode_from_mean(mean, x.aval, form, self._micro_batches)
        values.update(zip(self._custom_derivative_weights, weights, strict=True))
        tail = find_needed_equations(
            self._split.epilogue, program.outputs, self._custom_derivative_weights
        )
        loss, *others = read_values(run_equations(tail, values), program.outputs)
        loss += _zero_with_gradient(product).astype(loss.dtype)
        return self._global_trace.rebuild([loss, *map(jnp.asarray, others)])


@jax.custom_jvp
def _zero_with_gradient(x: jax.Array) -> jax.Array:
    """0 with the gradient of ``x``, also if ``x`` is not finite."""
    return jnp.zeros_like(x)


_zero_with_gradient.defjvps(lambda tangent, *_: tangent)


def _make_zeros(arrays: Sequence[AtomWithForm]) -> Environment:
    return {x: jnp.zeros(x.aval.shape, x.aval.dtype) for x, _ in arrays}


def _upcast(x: jax.Array) -> jax.Array:
    return jnp.asarray(x, get_accumulator_dtype(jnp.result_type(x)))


def _reshape_to_stride_1(x: jax.Array, rows: SplitDim) -> jax.Array:
    """A pipeline deals out the indices of a dim one by one."""
    before, after = x.shape[: rows.dim], x.shape[rows.dim + 1 :]
    return x if rows.stride == 1 else jnp.reshape(x, (*before, -1, rows.stride, *after))


def _encode_as_metric(x: jax.Array, form: ChunkForm, part: BatchChunk) -> jax.Array:
    """An array from whose mean over the micro-batches :func:`_unpacked` gets the whole result."""
    x = jax.random.key_data(x) if is_prng_key(x) else jnp.asarray(x)
    if form in (PartialReduction.SUM, None) and jnp.issubdtype(x.dtype, jnp.inexact):
        return _upcast(x)
    if jnp.issubdtype(x.dtype, jnp.integer):  # the mean is of floats, which keep a byte exactly
        x = jax.lax.bitcast_convert_type(x, jnp.uint8)
    if form is None:
        return _upcast(x)
    places = jax.lax.broadcasted_iota(part.number.dtype, (part.count, *x.shape), 0)
    return jnp.where(places == part.number, _upcast(x)[None], 0)


def _decode_from_mean(mean: jax.Array, aval: Any, form: ChunkForm, count: int) -> jax.Array:
    x = mean * count if form else mean
    if jnp.issubdtype(aval.dtype, jnp.inexact):
        x = x.astype(aval.dtype)
    elif aval.dtype == jnp.bool_:
        x = x > 0.5
    else:
        dtype = jnp.uint32 if is_prng_key(aval) else aval.dtype
        x = jax.lax.bitcast_convert_type(jnp.round(x).astype(jnp.uint8), dtype)
    if is_prng_key(aval):
        x = jax.random.wrap_key_data(x, impl=jax.random.key_impl(jnp.zeros((), aval.dtype)))
    if isinstance(form, SplitDim):
        return form.join(x)
    if x.ndim == aval.ndim:
        return x
    return (
        x.sum(0, x.dtype)
        if form is PartialReduction.SUM
        else x.max(0)
        if form is PartialReduction.MAX
        else x.min(0)
    )
