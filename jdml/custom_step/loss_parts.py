"""Gives each micro-batch a separate loss, for ``jdml.jit(accumulate=n, loss_per_part=True)``::

    (loss, aux), grads = value_and_grad(loss_fn)(model, batch)            # before

    for i in range(n):                                                    # after
        (losses[i], auxs[i]), grads[i] = value_and_grad(loss_fn)(model, batch[i::n])
    loss, aux, grads = mean(losses), mean(auxs), mean(grads)

A *part* is one such micro-batch. A recorded loss has fixed shapes, so the step is traced again with
the batch of one part, and the loss is taken from that trace. As in the loop above, NNX variables
are updated by one part after the other. Results with a value for each example are joined.

With ``micro_batches=``, a pipeline divides each iteration of that loop further. Its parts run at
the same time, and so their updates are averaged (``PipelinedPartLoss``).

The *outputs* of a site's loss are ``[loss, *aux]``.
"""

import dataclasses
import functools
from collections.abc import Callable, Hashable, Sequence
from typing import Any, NamedTuple, NoReturn

import jax
import jax.numpy as jnp
from jax.extend.core import Jaxpr, JaxprEqn

from jdml.compiler.analysis.batch_splitting.forms import BatchChunk, SplitDim
from jdml.compiler.gradient_passes.differentiation import (
    STACKED,
    DifferentiatedLoss,
    GradientFn,
    LossWeights,
    average_micro_batches,
    fold_into_keys,
)
from jdml.compiler.pipeline.automatic.body_outputs import decode_from_mean, encode_as_metric, upcast
from jdml.compiler.pipeline.automatic.random_draws import (
    check_folded_keys,
    get_draw_shapes,
    slice_global_draws,
)
from jdml.custom_step.analysis.roles import StepAnalysis
from jdml.custom_step.analysis.sites import LossSite
from jdml.custom_step.equation_paths import EquationPath, replace_at_paths
from jdml.custom_step.gradient_call import (
    FlatFunction,
    TracedLoss,
    find_gradient_calls,
    replace_losses,
)
from jdml.custom_step.options import CALLER, JitOptions
from jdml.custom_step.tasks import Arrays, group_operands
from jdml.custom_step.workers.draws import fold_in_worker, list_draws
from jdml.runtime.messages import describe_error
from jdml.tracing.dataflow import Labels, propagate_labels
from jdml.tracing.origins import find_dependent_results
from jdml.tracing.signature import is_key_like
from jdml.tracing.walk import get_shape, is_float

_FROM_SHAPE = "Take sizes from the shape of the batch, and pass all examples as arguments"


class PartState(NamedTuple):
    """What one part passes to the next.

    Attributes:
      shared: The shared operands.
      number: The index of the part.
      latest: The outputs that each part overwrites, by their index.
    """

    shared: Arrays
    number: jax.Array
    latest: dict[int, jax.Array]


class PartLoss:
    """The loss of one part, with the Trainer's signature and a :class:`PartState` as model state.

    Args:
      site: The call of this loss on the whole batch.
      loss: The loss in the trace for one part.
      count: The number of parts.
      has_workers: Whether each worker divides its own batch.

    Raises:
      ValueError: the loss does not take a part, or its outputs cannot be combined.
    """

    def __init__(self, site: LossSite, loss: TracedLoss, count: int, has_workers: bool) -> None:
        self.site = site
        self.count = count
        self._check_operands(loss)
        self._example_dims: dict[int, int] = {}
        self._overwritten: dict[int, int | None] = {}  # output → the operand that it replaces
        self._classify_outputs(loss)
        draws = _find_per_example_draws(site.loss.jaxpr, loss.jaxpr)
        self._repeated_keys = self._find_repeated_keys(loss.jaxpr, draws)
        self.loss = loss
        if has_workers:
            self.loss = loss.map_jaxpr(lambda old: replace_at_paths(old, draws, fold_in_worker))

    def make_state(self, weights: Arrays, shared: Arrays) -> PartState:
        """Returns the state for the first part."""
        positions = *self.site.weights, *self.site.shared
        operands = dict(zip(positions, (*weights, *shared), strict=True))
        latest = {}
        for output, position in self._overwritten.items():
            aval = self.loss.jaxpr.out_avals[output]
            start = jnp.zeros(aval.shape, aval.dtype) if position is None else operands[position]
            latest[output] = start
        return PartState(shared, jnp.zeros((), jnp.int32), latest)

    def __call__(self, weights: Arrays, state: PartState, batch: Arrays, key: Any) -> Any:
        operands = self._get_operands(weights, state, batch)
        for position in self._repeated_keys:
            operands[position] = _fold_in(operands[position], state.number)
        return self._group_outputs(self.loss.evaluate(*operands), state)

    def _get_operands(self, weights: Arrays, state: PartState, batch: Arrays) -> Arrays:
        site = self.site
        positions = *site.weights, *site.shared, *site.batch
        operands = dict(zip(positions, (*weights, *state.shared, *batch), strict=True))
        for output, position in self._overwritten.items():
            if position is not None:
                operands[position] = state.latest[output]
        return [operands[position] for position in sorted(operands)]

    def _group_outputs(self, outputs: Arrays, state: PartState) -> Any:
        """Returns ``(loss, (metrics, state for the next part))``."""
        aux = dict(enumerate(outputs))
        loss = aux.pop(0)
        latest = {output: aux.pop(output) for output in self._overwritten}
        per_example = {output: aux.pop(output) for output in self._example_dims}
        metrics = {"averaged": aux, STACKED: per_example}
        return loss, (metrics, PartState(state.shared, state.number + 1, latest))

    def get_outputs(self, loss: jax.Array, metrics: Any, state: PartState) -> Arrays:
        """Returns the outputs for the whole batch, from the results of all parts."""
        types = self.site.loss.jaxpr.out_avals
        outputs = dict(state.latest)
        for output, mean in ({0: loss} | metrics["averaged"]).items():
            outputs[output] = mean.astype(types[output].dtype)
        for output, stacked in metrics[STACKED].items():
            outputs[output] = self._join(output, stacked)
        return [outputs[output] for output in range(len(types))]

    def split(self, batch: Arrays, count: int) -> Arrays:
        """Returns the arrays of a batch with a leading dim of ``count`` micro-batches."""
        pairs = zip(batch, self.site.batch.values(), strict=True)
        return [SplitDim(dim).split(array, count) for array, dim in pairs]

    def _join(self, output: int, stacked: jax.Array) -> jax.Array:
        return SplitDim(self._example_dims[output]).join(stacked)

    def _check_operands(self, loss: TracedLoss) -> None:
        site = self.site
        expected = [aval.shape for aval in site.loss.jaxpr.in_avals]
        for position, dim in site.batch.items():
            expected[position] = SplitDim(dim).chunk_shape(expected[position], self.count)
        if not site.batch or [aval.shape for aval in loss.jaxpr.in_avals] != expected:
            _refuse(site, "its examples do not shrink with the step's batch", _FROM_SHAPE)

    def _classify_outputs(self, loss: TracedLoss) -> None:
        """Finds the outputs that are not averaged."""
        site = self.site
        operands = loss.jaxpr.in_avals
        part_sizes = {operands[position].shape[dim] for position, dim in site.batch.items()}
        is_batch = [position in site.batch for position in range(len(operands))]
        reads_batch = find_dependent_results(loss.jaxpr, is_batch)
        updates = dict(loss.updates)
        pairs = zip(site.loss.jaxpr.out_avals, loss.jaxpr.out_avals, strict=True)
        for output, (whole, part) in enumerate(pairs):
            result = f"its result of type {whole.str_short()}"
            if whole.shape != part.shape:
                dims = [dim for dim, size in enumerate(part.shape) if size != whole.shape[dim]]
                if len(dims) != 1 or part.shape[dims[0]] not in part_sizes:
                    _refuse(site, f"{result} cannot be joined", "Return one row for each example")
                self._example_dims[output] = dims[0]
            elif output in updates:
                self._overwritten[output] = updates[output]
            elif is_float(whole):
                continue
            elif reads_batch[output]:
                _refuse(site, f"{result} cannot be averaged", "Return a float")
            else:
                self._overwritten[output] = None

    def _find_repeated_keys(self, loss: Jaxpr, draws: set[EquationPath]) -> set[int]:
        """Returns the shared keys from which all parts would draw the same numbers."""
        equations = {path[-1] for path in draws}
        advanced = set(self._overwritten.values())
        sources: set[Hashable] = set()

        def visit(equation: JaxprEqn, operands: list[Labels]) -> None:
            if equation in equations and advanced.isdisjoint(operands[0]):  # as by NNX's counter
                sources.update(operands[0])

        labels = [frozenset({position}) for position in range(len(loss.in_avals))]
        propagate_labels(loss, labels, visit)
        keys = (position for position in self.site.shared if is_key_like(loss.in_avals[position]))
        return {position for position in keys if position in sources}


class PipelinedPartLoss(PartLoss):
    """The loss of one *round*, in which a pipeline runs several parts at the same time.

    As in the Trainer, all parts of a round start from the same state, and each example gets the
    random numbers that it has in the whole batch. ``count`` is the number of rounds.
    """

    def __init__(
        self, site: LossSite, loss: TracedLoss, count: int, micro_batches: int, has_workers: bool
    ) -> None:
        super().__init__(site, loss, count * micro_batches, has_workers)
        self.count = count
        self._micro_batches = micro_batches
        part = self.loss.jaxpr
        is_batch = [position in site.batch for position in range(len(part.in_avals))]
        reads_batch = find_dependent_results(part, is_batch)
        for output in self._overwritten:
            aval = part.out_avals[output]
            if reads_batch[output] and not is_float(aval):
                problem = f"a pipeline cannot average its variable of type {aval.str_short()}"
                _refuse(site, problem, "Update it outside of the loss")
        check_folded_keys(site.loss.jaxpr, part, is_batch)
        self._part_size = site.batch_size // (count * micro_batches)
        # The loss gets a last operand, with the positions of its examples in the whole batch.
        positions = jax.ShapeDtypeStruct((self._part_size,), jnp.uint32)
        trace = jax.make_jaxpr(lambda operands, _: self.loss.evaluate(*operands))
        sliced = slice_global_draws(
            trace(part.in_avals, positions), get_draw_shapes(site.loss.jaxpr), ()
        )
        self.loss = dataclasses.replace(self.loss, jaxpr=sliced)

    def run_part(
        self,
        evaluate: FlatFunction,
        weights: Arrays,
        state: PartState,
        batch: Arrays,
        key: Any,
        index: jax.Array,
    ) -> Any:
        """Returns results whose mean over a round's parts is that of the round.

        ``evaluate`` computes ``self.loss``, and ``index`` is that of the part within its round.
        """
        part = BatchChunk(index.reshape(()), self._micro_batches)
        in_round = part.number + part.count * jnp.arange(self._part_size, dtype=jnp.uint32)
        positions = state.number.astype(jnp.uint32) + self.count * in_round
        outputs = evaluate(*self._get_operands(weights, state, batch), positions)
        for output, dim in self._example_dims.items():
            outputs[output] = encode_as_metric(outputs[output], SplitDim(dim), part)
        return self._group_outputs(outputs, state)

    def __call__(self, weights: Arrays, state: PartState, batch: Arrays, key: Any) -> Any:
        """Runs a round without stages, one part after the other."""
        count = self._micro_batches

        def run(inputs: tuple[Arrays, jax.Array]) -> Any:
            part, index = inputs
            loss, (metrics, new) = self.run_part(
                self.loss.evaluate, weights, state, part, key, index
            )
            return loss, metrics, new.latest

        def average(stacked: jax.Array) -> jax.Array:
            if not is_float(stacked):  # It is the same in all parts.
                return stacked[0]
            return upcast(stacked).mean(0).astype(stacked.dtype)

        results = jax.lax.map(run, (self.split(batch, count), jnp.arange(count, dtype=jnp.uint32)))
        loss, metrics, latest = jax.tree.map(average, results)
        return loss, (metrics, PartState(state.shared, state.number + 1, latest))

    def _join(self, output: int, rounds: jax.Array) -> jax.Array:
        form = SplitDim(self._example_dims[output])
        aval = self.site.loss.jaxpr.out_avals[output]

        def decode(mean: jax.Array) -> jax.Array:
            return decode_from_mean(mean, aval, form, self._micro_batches)

        # A single round is not stacked.
        return decode(rounds) if self.count == 1 else form.join(jax.vmap(decode)(rounds))


@dataclasses.dataclass(frozen=True, eq=False, repr=False, kw_only=True)
class LossInParts(TracedLoss):
    """The loss of a gradient call whose results come from separate losses, each like ``part``."""

    part: PartLoss

    def differentiate(self, *operands: Any) -> list[Any]:
        """Returns ``[*grads, loss, *aux]`` from a plain loop over the parts."""
        part = self.part
        weights, shared, batch = group_operands(part.site, operands)
        trained, frozen = weights[: self.num_params], tuple(weights[self.num_params :])
        arrays = LossWeights(trained, frozen, part.make_state(weights, shared))
        loss = DifferentiatedLoss(part, lambda trained, frozen: [*trained, *frozen], True)
        gradient: GradientFn = loss
        if part.count > 1:
            batch = part.split(batch, part.count)
            gradient = functools.partial(average_micro_batches, loss, part.count)
        results = gradient(arrays, batch, None, None)
        return [*results[0], *part.get_outputs(*results[1:])]


def trace_with_parts(
    trace: Callable[[Sequence[Any]], Jaxpr], leaves: Sequence[Any], analysis: StepAnalysis
) -> Jaxpr:
    """Returns ``trace(leaves)``, in which each planned loss is a :class:`LossInParts`."""
    options = analysis.step.options
    types = list(leaves)
    for index, dim in analysis.batch_dims.items():
        shape = SplitDim(dim).chunk_shape(types[index].shape, options.num_parts)
        types[index] = jax.ShapeDtypeStruct(shape, types[index].dtype)
    try:
        part_calls = find_gradient_calls(trace(types))
    except (TypeError, ValueError, AssertionError) as error:
        problem = f"the step fails on so few examples: {describe_error(error)}"
        _refuse(analysis.sites[0], problem, _FROM_SHAPE)
    step = trace(leaves)  # It comes last, because a step records the structure of its results.
    calls = find_gradient_calls(step)
    if len(part_calls) != len(calls):
        _refuse(analysis.sites[0], "the number of gradients depends on the batch", "Use lax.scan")
    divided: dict[TracedLoss, TracedLoss] = {}
    for call, part_call, site in zip(calls, part_calls, analysis.calls, strict=True):
        if site is not None:
            loss = call.params["loss"]
            part = _make_part_loss(site, part_call.params["loss"], options)
            divided[loss] = LossInParts(loss.jaxpr, loss.num_params, loss.paths, part=part)
    return replace_losses(step, divided)


def _make_part_loss(site: LossSite, loss: TracedLoss, options: JitOptions) -> PartLoss:
    has_workers = bool(options.workers)
    if options.micro_batches is None:
        return PartLoss(site, loss, options.num_parts, has_workers)
    num_rounds = options.num_parts // options.micro_batches
    return PipelinedPartLoss(site, loss, num_rounds, options.micro_batches, has_workers)


def _refuse(site: LossSite, problem: str, remedy: str) -> NoReturn:
    raise ValueError(
        f"{CALLER}: loss_per_part=True gives each micro-batch a separate loss at {site.line}, but "
        f"{problem}. {remedy}, or leave out loss_per_part."
    )


def _find_per_example_draws(whole: Jaxpr, part: Jaxpr) -> set[EquationPath]:
    """Returns the random draws of a part's loss whose shapes are not those of the whole batch."""
    whole_shapes = [get_shape(path[-1].outvars[0]) for path in list_draws(whole)]
    draws = list_draws(part)
    if len(draws) != len(whole_shapes):  # The loss runs other code on a mesh, or for this size.
        return set(draws)
    pairs = zip(draws, whole_shapes, strict=True)
    return {path for path, shape in pairs if get_shape(path[-1].outvars[0]) != shape}


def _fold_in(key: jax.Array, index: jax.Array) -> jax.Array:
    return jax.random.fold_in(key, index) if key.dtype == jnp.uint32 else fold_into_keys(index, key)
