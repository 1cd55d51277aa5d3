"""Makes a pipeline compute the exact loss and gradients of the global batch.

A pipeline averages the losses of its micro-batches, which is wrong for a loss such as a masked
mean. The loss is therefore split in three (by ``jdml.compiler.gradient_passes.accumulation``), and
only the body runs in the pipeline::

    count = mask.sum()                   # prologue: runs once, before the pipeline
    total = (token_losses * mask).sum()  # per-example body: runs on each micro-batch
    loss = total / count                 # epilogue: runs once, after the pipeline

A pipeline starts one micro-batch's backward pass before it has seen the others, so the cotangents
of the body's outputs (here ``1 / count``) must be known in advance. Each micro-batch differentiates
a *surrogate loss*, the dot product of its outputs and their cotangents. The outputs reach the
epilogue encoded as pipeline metrics.

If the loss is linear in the body's outputs, their cotangents do not depend on them, and one run of
the pipeline suffices. Otherwise, as for a contrastive loss, a forward-only run computes the outputs
first. If the loss cannot be split, ``obstacle`` gives the reason (see ``averaging``).
"""

import functools
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn, Var

from jdml._typing import PyTree
from jdml.compiler.analysis.batch_splitting.derivatives import split_with_derivatives
from jdml.compiler.analysis.batch_splitting.forms import BatchChunk, SplitDim
from jdml.compiler.analysis.batch_splitting.nonlinear_rules import (
    FROM_WEIGHTS,
    NonlinearRule,
    find_nonlinear_rules,
    find_nonlinear_rules_in_split,
)
from jdml.compiler.analysis.batch_splitting.program import (
    AtomWithForm,
    ChunkProgram,
    filter_split_arrays,
)
from jdml.compiler.analysis.residuals import num_bytes
from jdml.compiler.gradient_passes.accumulation.flow import BatchFlow
from jdml.compiler.gradient_passes.accumulation.search import LossRewrite, trace_and_split
from jdml.compiler.gradient_passes.accumulation.split import LARGE_FIXED_BYTES, LossSplit
from jdml.compiler.pipeline.automatic.body_outputs import decode_from_mean, encode_as_metric, upcast
from jdml.compiler.pipeline.automatic.segmented_model import PipelineLossCall, SegmentedModel
from jdml.tracing.call import TracedCall
from jdml.tracing.dataflow import (
    collect_inputs,
    collect_outputs,
    find_dependents,
    find_differentiated_variables,
    find_needed_equations,
    propagate_labels,
)
from jdml.tracing.interpret import Environment, read_values, run_equations
from jdml.tracing.scopes import EXTRA_FORWARD_SCOPE
from jdml.tracing.walk import describe_location, get_shape


class GlobalBatchSplit:
    """A loss split into prologue, body and epilogue, for ``count`` micro-batches.

    It is valid only in the mesh context in which it was traced.
    """

    def __init__(self, call: PipelineLossCall, count: int) -> None:
        self._call, self._micro_batches = call, count

        def make_function(rewrite: LossRewrite) -> Callable[..., Any]:
            return rewrite(lambda weights, batch, key: call.loss(*weights, batch, key))

        params, model_state, batch, key = call.abstract_arguments()
        self._global_trace, self._split = trace_and_split(
            make_function,
            ((params, model_state), batch, key),
            call.sample_dims,
            count,
            call.axis_names,
            split_trace=self._split_trace,
        )
        self._program = self._split.flow.program
        self._params = self._split.flow.weights[: len(jax.tree.leaves(params))]

    def _split_trace(self, traced: TracedCall) -> LossSplit:
        """Splits the loss before differentiation, so that a single body holds the layers."""
        call = self._call
        flow = BatchFlow(
            traced.jaxpr,
            len(jax.tree.leaves((call.params, call.model_state))),
            call.sample_dims,
            self._micro_batches,
            split_bodies=functools.partial(split_with_derivatives, may_defer=True),
        )
        # The examples that tie for a maximum share its gradient, even across micro-batches. A
        # maximum that gets a gradient therefore belongs to the epilogue.
        for equation in flow.find_differentiated_extremes():
            del flow.analysis.splits[equation]
        return LossSplit(flow, ())

    @functools.cached_property
    def obstacle(self) -> str:
        """The reason why a pipeline cannot reproduce the global batch's results, or ""."""
        split = self._split
        if not split.report.is_exact:
            return split.report.reason
        if len(split.passes) != 1 or self._program.effects:
            return "the loss has a side effect, or no layers"
        # Every stage stores the body's outputs and trained inputs in full. If they are large,
        # averaging is better wherever it gives the same results.
        stored = [*(x for x, _ in filter_split_arrays(self._body.outputs)), *self._trained_inputs]
        is_large = sum(map(num_bytes, stored)) > LARGE_FIXED_BYTES
        call = self._call
        if is_large and not (call.is_traced or call.find_differences(self._micro_batches)):
            return split.describe_mixing(split.epilogue)
        if (rule := self._find_weight_derivative_in_stages()) is not None:
            return f"the custom derivative at {describe_location(rule)} needs the whole batch"
        return ""

    @functools.cached_property
    def second_pass_reason(self) -> str:
        """The reason why the gradient needs an extra forward pass, or "". Requires no obstacle."""
        if self._is_epilogue_linear():
            return ""
        return self._split.describe_mixing(self._loss_epilogue)

    def _find_weight_derivative_in_stages(self) -> JaxprEqn | None:
        """Finds a nonlinear custom derivative of weights that cannot be hoisted, or returns None.

        Such a rule needs the full gradient, but must run inside the stages if, for example, it is
        in a loop over time.
        """
        in_loop: list[NonlinearRule] = []
        for equation, split in self._body.steps:
            if split is not None:
                in_loop += find_nonlinear_rules_in_split(equation, split)
            elif self._trained_inputs:
                in_loop += _find_weight_rules(equation)
        # The stages do not take trained inputs for weights, and so cannot hoist their rules.
        if in_loop and self._trained_inputs:
            return in_loop[0].call
        # Most models have no such rule, and this check avoids the cost of segmenting them.
        if not in_loop:
            return None
        rules = self.segment_body().find_per_micro_batch_derivatives()
        return next((x.call for x in rules if not x.depends_on_batch), None)

    @property
    def _body(self) -> ChunkProgram:
        return self._split.passes[0].body

    @functools.cached_property
    def _trained_inputs(self) -> set[Var]:
        """The body's inputs that the prologue computes from parameters, such as a tiled token.

        A pipeline gives its batch no gradient, so these are passed in full and sliced in the body.
        """
        prologue = self._split.passes[0].prologue
        from_params = find_dependents(prologue, self._params).difference(self._params)
        sliced = {x for x, _ in filter_split_arrays(self._body.inputs)}
        inputs = {x for x, _ in self._body.inputs}
        return (inputs & from_params) | sliced.intersection(self._params)

    @functools.cached_property
    def _batched_inputs(self) -> list[tuple[Var, SplitDim]]:
        """The body's inputs that are split among the micro-batches."""
        sliced = filter_split_arrays(self._body.inputs)
        return [(x, form) for x, form in sliced if x not in self._trained_inputs]

    @functools.cached_property
    def _shared_inputs(self) -> list[Var]:
        """The inputs that every micro-batch gets in full, other than parameters and constants."""
        constants = self._program.constants.items()
        known = {*self._params, *(x for x, c in constants if not isinstance(c, jax.core.Tracer))}
        in_full = (x for x, form in self._body.inputs if form is None or x in self._trained_inputs)
        return [x for x in dict.fromkeys(in_full) if x not in known]

    @functools.cached_property
    def _loss_epilogue(self) -> list[Any]:
        """The equations of the epilogue that the scalar loss depends on."""
        return find_needed_equations(self._split.epilogue, self._program.outputs[:1])

    @functools.cached_property
    def _differentiated_outputs(self) -> list[AtomWithForm]:
        """The body's outputs through which the gradient of the loss flows."""
        used = find_differentiated_variables(self._loss_epilogue, self._program.outputs[0])
        return [(x, form) for x, form in self._body.outputs if x in used]

    @functools.cached_property
    def _custom_derivative_weights(self) -> list[Var]:
        """The outputs of nonlinear custom derivatives of weights that body and epilogue share.

        They must be computed only once, so that the rule receives the sum of both gradients.
        """
        epilogue = set(self._split.epilogue)
        in_both = (x for x, split in self._body.steps if split is None and x in epilogue)
        return collect_outputs(filter(_find_weight_rules, in_both))

    def _compute_cotangents(self, values: Environment) -> list[jax.Array]:
        """Returns the gradient of the loss with respect to each differentiated body output."""
        outputs = [x for x, _ in self._differentiated_outputs]

        def loss(output_values: list[jax.Array]) -> jax.Array:
            results = run_equations(
                self._loss_epilogue, values | dict(zip(outputs, output_values, strict=True))
            )
            return results[self._program.outputs[0]]

        return jax.grad(loss)(read_values(values, outputs))

    def _is_epilogue_linear(self) -> bool:
        """Checks that the cotangents of the body's outputs do not depend on those outputs."""
        inputs = collect_inputs(self._loss_epilogue, self._program.outputs[:1])
        cotangent_jaxpr = jax.make_jaxpr(
            lambda *xs: self._compute_cotangents(dict(zip(inputs, xs, strict=True))),
            axis_env=[(name, 1) for name in self._call.axis_names],
        )(*(x.aval for x in inputs))
        # Label each input that is a body output, and check that no label reaches a cotangent.
        body_outputs = {x for x, _ in self._body.outputs}
        return not any(
            propagate_labels(cotangent_jaxpr, [frozenset({x} & body_outputs) for x in inputs])
        )

    def make_body_call(
        self, values: Environment | None = None, cotangents: Environment | None = None
    ) -> PipelineLossCall:
        """Returns the surrogate loss that the stages run, together with its arguments.

        Inputs and cotangents that are split among the micro-batches are passed as the batch. The
        shared ones are passed as the model state.

        Args:
          values: The values of the variables after the prologue, or None to use only shapes.
          cotangents: The cotangent of each differentiated body output, or None to use only shapes.
        """
        unsplit_outputs = [
            x for x, form in self._differentiated_outputs if not isinstance(form, SplitDim)
        ]
        split_outputs = filter_split_arrays(self._differentiated_outputs)
        batched = [*self._batched_inputs, *split_outputs]

        # The model state is (shared inputs, cotangents of the unsplit outputs). The batch is one
        # list: the batched inputs, followed by the cotangents of the split outputs.
        def pack_arguments(values: Environment, cotangents: Environment) -> tuple[PyTree, PyTree]:
            arrays = [
                *(values[x] for x, _ in self._batched_inputs),
                *(cotangents[x] for x, _ in split_outputs),
            ]
            batch = [
                _reshape_to_stride_1(x, form) for x, (_, form) in zip(arrays, batched, strict=True)
            ]
            return (
                read_values(values, self._shared_inputs),
                read_values(cotangents, unsplit_outputs),
            ), batch

        def loss(params: PyTree, shared: PyTree, batch: PyTree, key: Any, index: Any) -> Any:
            micro_batch = BatchChunk(index.reshape(()), self._micro_batches)
            shared_inputs, unsplit_cotangents = shared
            num_inputs = len(self._batched_inputs)
            pairs = zip(batch, batched, strict=True)
            batch = [
                y.reshape(form.chunk_shape(get_shape(x), micro_batch.count))
                for y, (x, form) in pairs
            ]
            shared_values = zip(
                (*self._params, *self._shared_inputs),
                jax.tree.leaves((params, shared_inputs)),
                strict=True,
            )
            # The body looks up its inputs by (variable, form).
            inputs: Environment = {
                (x, None): y for x, y in (*self._program.constants.items(), *shared_values)
            }
            inputs.update(zip(self._batched_inputs, batch[:num_inputs], strict=True))
            outputs = (*unsplit_outputs, *(x for x, _ in split_outputs))
            return self._compute_surrogate_loss(
                micro_batch,
                inputs,
                dict(zip(outputs, (*unsplit_cotangents, *batch[num_inputs:]), strict=True)),
            )

        if values is None or cotangents is None:
            inputs = self._body.inputs
            shared, batch = jax.eval_shape(
                lambda: pack_arguments(
                    _make_zeros(inputs), _make_zeros(self._differentiated_outputs)
                )
            )
        else:
            shared, batch = pack_arguments(values, cotangents)
        dims = [form.dim for _, form in batched]
        return self._call._replace(
            loss=loss, model_state=shared, batch=batch, sample_dims=dims, is_per_example_body=True
        )

    def segment_body(self) -> SegmentedModel:
        """Traces the surrogate loss and splits it into layers."""
        call = self.make_body_call()
        return SegmentedModel(call, self._micro_batches, call.trace(self._micro_batches))

    def _compute_surrogate_loss(
        self, micro_batch: BatchChunk, inputs: Environment, cotangents: Environment
    ) -> Any:
        """Runs the body on one micro-batch.

        Returns:
          ``(surrogate loss, (metrics, weights))``. The metrics encode the body's outputs. The
          ``_custom_derivative_weights`` take the place of the new model state.
        """
        outputs = self._body.outputs
        arrays = self._body.run(
            micro_batch, inputs, extra_outputs=[(x, None) for x in self._custom_derivative_weights]
        )
        results = dict(zip(outputs, arrays, strict=False))
        loss = jnp.zeros((), jnp.float32)
        for x, form in self._differentiated_outputs:
            # An entry with a zero cotangent may be infinite, like a masked logit, and 0 * inf is
            # NaN.
            selected = jnp.where(cotangents[x] == 0, 0, upcast(results[x, form]))
            term = jnp.sum(selected * upcast(cotangents[x])).real
            # The factor turns the pipeline's mean over micro-batches into a sum.
            loss += term * (micro_batch.count if form else 1)
        metrics = [
            encode_as_metric(jax.lax.stop_gradient(y), form, micro_batch)
            for (_, form), y in results.items()
        ]
        return loss, (metrics, arrays[len(outputs) :])

    def run(self, run_pipeline: Callable[..., Any]) -> Any:
        """Runs prologue, body and epilogue, and returns the results of the original loss.

        ``run_pipeline(call, is_forward_only=False)`` must evaluate a loss call and average its
        results over the micro-batches.
        """
        call, program = self._call, self._program
        arguments = jax.tree.leaves(call.arguments)
        values = program.constants | dict(zip(program.inputs, arguments, strict=True))
        run_equations(self._split.passes[0].prologue, values)
        outputs = _make_zeros(self._body.outputs)
        if self.second_pass_reason:
            with jax.named_scope(EXTRA_FORWARD_SCOPE):
                forward_call = self.make_body_call(values, cotangents=outputs)
                _, (means, _) = run_pipeline(forward_call, is_forward_only=True)
            outputs = self._decode_outputs(means)
        # With a single pass, the cotangents do not depend on the outputs, which are still zeros.
        cotangents = jax.lax.stop_gradient(self._compute_cotangents(outputs | values))
        by_output = {
            x: cotangent
            for (x, _), cotangent in zip(self._differentiated_outputs, cotangents, strict=True)
        }
        surrogate, (means, weights) = run_pipeline(self.make_body_call(values, by_output))
        values |= outputs if self.second_pass_reason else self._decode_outputs(means)
        values.update(zip(self._custom_derivative_weights, weights, strict=True))
        epilogue = find_needed_equations(
            self._split.epilogue, program.outputs, self._custom_derivative_weights
        )
        loss, *others = read_values(run_equations(epilogue, values), program.outputs)
        # The epilogue provides the value of the loss, and the surrogate the body's gradient.
        loss += _zero_with_gradient(surrogate).astype(loss.dtype)
        return self._global_trace.rebuild([loss, *map(jnp.asarray, others)])

    def _decode_outputs(self, means: Sequence[jax.Array]) -> Environment:
        """Returns the body's outputs for the global batch, given the pipeline's metrics."""
        outputs = {}
        for (x, form), mean in zip(self._body.outputs, jax.lax.stop_gradient(means), strict=True):
            outputs[x] = decode_from_mean(mean, x.aval, form, self._micro_batches)
        return outputs


def _find_weight_rules(equation: JaxprEqn) -> list[NonlinearRule]:
    """Returns the nonlinear custom derivatives in an equation that takes no examples."""
    return find_nonlinear_rules(equation, [FROM_WEIGHTS] * len(equation.invars))


@jax.custom_jvp
def _zero_with_gradient(x: jax.Array) -> jax.Array:
    """Returns 0 with the gradient of ``x``, even if ``x`` is not finite."""
    return jnp.zeros_like(x)


_zero_with_gradient.defjvps(lambda tangent, *_: tangent)


def _make_zeros(arrays: Sequence[AtomWithForm]) -> Environment:
    return {x: jnp.zeros(x.aval.shape, x.aval.dtype) for x, _ in arrays}


def _reshape_to_stride_1(x: jax.Array, split: SplitDim) -> jax.Array:
    """Moves the stride to a separate dim, since a pipeline assigns single indices round-robin."""
    before, after = x.shape[: split.dim], x.shape[split.dim + 1 :]
    return x if split.stride == 1 else jnp.reshape(x, (*before, -1, split.stride, *after))
