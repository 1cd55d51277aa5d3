"""Lets the stages run the trunk of a loss, so that a pipeline has the whole batch's results.

A pipeline starts a micro-batch's backward pass before it has seen the others. So the tail's
gradient by the trunk's results must be known beforehand, as for any mean or sum. The loss of a
micro-batch is then the dot product of its results with that gradient.

See also ``jdml.partition.batches``.
"""

import functools
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn, Var

from jdml._typing import PyTree
from jdml.partition.batches.cut import MANY_BYTES, Cut
from jdml.partition.batches.flow import BatchFlow
from jdml.partition.pipeline.stage import wide
from jdml.rewrite.stages.model import Call, CutModel
from jdml.tracing.flow import follow, inputs_of, made_by, needed_for, reached_from, with_gradient
from jdml.tracing.interpret import Values, read, run
from jdml.tracing.primitives import CUSTOM_DERIVATIVES, Kind, kind_of, name_of
from jdml.tracing.residuals import num_bytes
from jdml.tracing.rows.derivatives import prove_with_derivatives
from jdml.tracing.rows.forms import PartForm, Partial, RowPart, Rows
from jdml.tracing.rows.program import Held, PartProgram, with_rows
from jdml.tracing.rows.weight_rules import WEIGHTS, rules_in_parts, weight_rules
from jdml.tracing.signature import is_key
from jdml.tracing.walk import line_of, shape_of


class Trunk:
    """A loss that is cut for ``count`` micro-batches. It holds for the mesh of its trace."""

    def __init__(self, call: Call, count: int) -> None:
        self._call, self._count, self._whole = call, count, call.traced()
        num_weights = len(jax.tree.leaves((call.params, call.model_state)))
        enter = functools.partial(prove_with_derivatives, defers=True)
        flow = BatchFlow(self._whole.jaxpr, num_weights, call.sample_dims, count, enter=enter)
        self._cut, self._program = Cut(flow, ()), flow.program
        self._params = flow.weights[: len(jax.tree.leaves(call.params))]

    @functools.cached_property
    def obstacle(self) -> str:
        """Why a pipeline cannot have the whole batch's results, or ""."""
        cut = self._cut
        if not cut.report.is_exact:
            return cut.report.reason
        if len(cut.passes) != 1 or self._program.effects:
            return "the loss has a side effect, or no layers"
        # A pipeline has no gradients by its batch, and all stages store its metrics.
        trained = reached_from(cut.passes[0].before, self._params)
        if not trained.isdisjoint([*self._shared, *(x for x, _ in self._rows)]):
            return "weights meet the whole batch before the layers"
        if sum(num_bytes(x) for x, _ in with_rows(self._trunk.outputs)) > MANY_BYTES:
            return cut.reason(cut.tail)
        if not self._is_linear():
            return cut.reason(self._for_loss)
        if (call := self._rule_in_stages()) is not None:
            return f"the custom derivative at {line_of(call)} needs the whole batch"
        return ""

    def _rule_in_stages(self) -> JaxprEqn | None:
        """A rule of weights alone that cannot run before the stages, as in a loop over time."""
        # Most models have none, and need not be cut for this question.
        if not any(rules_in_parts(x, proof) for x, proof in self._trunk.steps if proof):
            return None
        return next((x.call for x in self.model().rules_of_terms() if not x.takes_samples), None)

    @property
    def _trunk(self) -> PartProgram:
        return self._cut.passes[0].trunk

    @functools.cached_property
    def _rows(self) -> list[tuple[Var, Rows]]:
        return with_rows(self._trunk.inputs)

    @functools.cached_property
    def _shared(self) -> list[Var]:
        """What all micro-batches read, apart from parameters and constants."""
        constants = self._program.constants.items()
        known = {*self._params, *(x for x, c in constants if not isinstance(c, jax.core.Tracer))}
        return [x for x, form in self._trunk.inputs if form is None and x not in known]

    @functools.cached_property
    def _for_loss(self) -> list[Any]:
        return needed_for(self._cut.tail, self._program.outputs[:1])

    @functools.cached_property
    def _terms(self) -> list[Held]:
        """The trunk's results through which the loss has a gradient."""
        used = with_gradient(self._for_loss, self._program.outputs[0])
        return [(x, form) for x, form in self._trunk.outputs if x in used]

    @functools.cached_property
    def _from_rules(self) -> list[Var]:
        """Weights after a custom derivative, which needs the gradients of both trunk and tail."""
        tail = set(self._cut.tail)
        in_both = (x for x, proof in self._trunk.steps if proof is None and x in tail)
        return made_by(x for x in in_both if weight_rules(x, [WEIGHTS] * len(x.invars)))

    def mixing_rules(self) -> list[JaxprEqn]:
        """The custom derivatives that combine the activations or gradients of several samples."""
        flow = self._cut.flow
        paths = [
            (equation, *inside)
            for equation, inside in flow.labels.causes.items()
            if equation not in flow.labels.proofs
            and not flow.activations.isdisjoint(equation.outvars)
        ]
        # Of a kernel nothing is known.
        known = (path for path in paths if kind_of(path[-1]) not in (Kind.OPAQUE, Kind.UNKNOWN))
        return [x for path in known for x in path[:-1] if name_of(x) in CUSTOM_DERIVATIVES]

    def _slopes(self, values: Values) -> list[jax.Array]:
        """The gradient of the loss by each of its terms."""
        terms = [x for x, _ in self._terms]

        def loss(given: list[jax.Array]) -> jax.Array:
            found = run(self._for_loss, values | dict(zip(terms, given, strict=True)))
            return found[self._program.outputs[0]]

        return jax.grad(loss)(read(values, terms))

    def _is_linear(self) -> bool:
        if any(form in (Partial.MAX, Partial.MIN) for _, form in self._terms):
            return False
        inputs = inputs_of(self._for_loss, self._program.outputs[:1])
        slopes = jax.make_jaxpr(
            lambda *xs: self._slopes(dict(zip(inputs, xs, strict=True))),
            axis_env=[(name, 1) for name in self._call.axis_names],
        )(*(x.aval for x in inputs))
        of_trunk = {x for x, _ in self._trunk.outputs}
        return not any(follow(slopes, [frozenset({x} & of_trunk) for x in inputs]))

    def part_call(self, values: Values | None = None, slopes: Values | None = None) -> Call:
        """The loss that the stages run, with these arrays or with shapes."""
        whole_terms = [x for x, form in self._terms if not isinstance(form, Rows)]
        row_terms = with_rows(self._terms)
        rows = [*self._rows, *row_terms]

        def arguments(values: Values, slopes: Values) -> tuple[PyTree, PyTree]:
            arrays = [*(values[x] for x, _ in self._rows), *(slopes[x] for x, _ in row_terms)]
            batch = [_with_stride_1(x, form) for x, (_, form) in zip(arrays, rows, strict=True)]
            return (read(values, self._shared), read(slopes, whole_terms)), batch

        def loss(params: PyTree, shared: PyTree, batch: PyTree, key: Any, number: Any) -> Any:
            part, split = RowPart(number.reshape(()), self._count), len(self._rows)
            pairs = zip(batch, rows, strict=True)
            batch = [y.reshape(form.shape(shape_of(x), part.count)) for y, (x, form) in pairs]
            given = zip(
                (*self._params, *self._shared), jax.tree.leaves((params, shared[0])), strict=True
            )
            inputs: Values = {(x, None): y for x, y in (*self._program.constants.items(), *given)}
            inputs.update(zip(self._rows, batch[:split], strict=True))
            terms = (*whole_terms, *(x for x, _ in row_terms))
            return self._of_part(
                part, inputs, dict(zip(terms, (*shared[1], *batch[split:]), strict=True))
            )

        if values is None or slopes is None:
            inputs = self._trunk.inputs
            shared, batch = jax.eval_shape(lambda: arguments(_zeros(inputs), _zeros(self._terms)))
        else:
            shared, batch = arguments(values, slopes)
        dims = [form.dim for _, form in rows]
        return self._call._replace(
            loss=loss, model_state=shared, batch=batch, sample_dims=dims, is_trunk=True
        )

    def model(self) -> CutModel:
        """The layers of :meth:`part_call`."""
        call = self.part_call()
        return CutModel(call, self._count, call.traced(self._count))

    def _of_part(self, part: RowPart, inputs: Values, slopes: Values) -> Any:
        """A loss and metrics whose means over the micro-batches hold all that is needed.

        The weights that the tail shares take the place of the state.
        """
        outputs = self._trunk.outputs
        arrays = self._trunk.run(part, inputs, also=[(x, None) for x in self._from_rules])
        results = dict(zip(outputs, arrays, strict=False))
        loss = jnp.zeros((), jnp.float32)
        for x, form in self._terms:
            # An entry that the loss does not select may be infinite, as a masked logit is.
            selected = jnp.where(slopes[x] == 0, 0, _widened(results[x, form]))
            term = jnp.sum(selected * _widened(slopes[x])).real
            loss += term * (part.count if form else 1)
        metrics = [
            _packed(jax.lax.stop_gradient(y), form, part) for (_, form), y in results.items()
        ]
        return loss, (metrics, arrays[len(outputs) :])

    def run(self, in_stages: Callable[[Call], Any]) -> Any:
        """The results of the loss; ``in_stages`` averages those of :meth:`part_call`."""
        call, program = self._call, self._program
        arguments = jax.tree.leaves(call.arguments)
        values = program.constants | dict(zip(program.inputs[:-1], arguments, strict=True))
        run(self._cut.passes[0].before, values)
        outputs = self._trunk.outputs
        # The slopes do not depend on the trunk's results, so zeros stand in for these.
        slopes = jax.lax.stop_gradient(self._slopes(_zeros(outputs) | values))
        by_term = {x: slope for (x, _), slope in zip(self._terms, slopes, strict=True)}
        product, (means, weights) = in_stages(self.part_call(values, by_term))
        for (x, form), mean in zip(outputs, jax.lax.stop_gradient(means), strict=True):
            values[x] = _unpacked(mean, x.aval, form, self._count)
        values.update(zip(self._from_rules, weights, strict=True))
        tail = needed_for(self._cut.tail, program.outputs, self._from_rules)
        loss, *others = read(run(tail, values), program.outputs)
        loss += _only_gradient(product).astype(loss.dtype)
        return self._whole.rebuild([loss, *map(jnp.asarray, others)])


@jax.custom_jvp
def _only_gradient(x: jax.Array) -> jax.Array:
    """0 with the gradient of ``x``, also if ``x`` is not finite."""
    return jnp.zeros_like(x)


_only_gradient.defjvps(lambda tangent, *_: tangent)


def _zeros(arrays: Sequence[Held]) -> Values:
    return {x: jnp.zeros(x.aval.shape, x.aval.dtype) for x, _ in arrays}


def _widened(x: jax.Array) -> jax.Array:
    return jnp.asarray(x, wide(jnp.result_type(x)))


def _with_stride_1(x: jax.Array, rows: Rows) -> jax.Array:
    """A pipeline deals out the indices of a dim one by one."""
    before, after = x.shape[: rows.dim], x.shape[rows.dim + 1 :]
    return x if rows.stride == 1 else jnp.reshape(x, (*before, -1, rows.stride, *after))


def _packed(x: jax.Array, form: PartForm, part: RowPart) -> jax.Array:
    """An array from whose mean over the micro-batches :func:`_unpacked` gets the whole result."""
    x = jax.random.key_data(x) if is_key(x) else jnp.asarray(x)
    if form in (Partial.SUM, None) and jnp.issubdtype(x.dtype, jnp.inexact):
        return _widened(x)
    if jnp.issubdtype(x.dtype, jnp.integer):  # the mean is of floats, which keep a byte exactly
        x = jax.lax.bitcast_convert_type(x, jnp.uint8)
    if form is None:
        return _widened(x)
    places = jax.lax.broadcasted_iota(part.number.dtype, (part.count, *x.shape), 0)
    return jnp.where(places == part.number, _widened(x)[None], 0)


def _unpacked(mean: jax.Array, aval: Any, form: PartForm, count: int) -> jax.Array:
    x = mean * count if form else mean
    if jnp.issubdtype(aval.dtype, jnp.inexact):
        x = x.astype(aval.dtype)
    elif aval.dtype == jnp.bool_:
        x = x > 0.5
    else:
        dtype = jnp.uint32 if is_key(aval) else aval.dtype
        x = jax.lax.bitcast_convert_type(jnp.round(x).astype(jnp.uint8), dtype)
    if is_key(aval):
        x = jax.random.wrap_key_data(x, impl=jax.random.key_impl(jnp.zeros((), aval.dtype)))
    if isinstance(form, Rows):
        return form.join(x)
    if x.ndim == aval.ndim:
        return x
    return (
        x.sum(0, x.dtype) if form is Partial.SUM else x.max(0) if form is Partial.MAX else x.min(0)
    )
