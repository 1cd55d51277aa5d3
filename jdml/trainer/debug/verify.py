"""Implements ``Trainer.verify``, which compares one step with the user's single-device program.

1. Choose a *scope*: the most complete comparison that fits in memory.
2. Run the Trainer's real step, with its rewrites, kernels and precision, on a copy of the state.
   The step is modified only to return its gradients as well.
3. Run the reference (:mod:`.reference`) from the same inputs, and compute relative errors.
4. If an error is large, *probe* whether rounding explains it, by rerunning the reference with
   slightly perturbed weights (:mod:`.rounding`).
5. If the workers compress their gradients, check that the codec's error is of its usual size
   (:mod:`.exchange_errors` and :mod:`.harmful_errors`).

A ``Task`` holds the loss, the optimizer, the batch shapes and the options from which a step is
built. *Workers* are data-parallel replicas, and a *codec* compresses what devices send.
"""

import contextlib
import dataclasses
import functools
import logging
import warnings
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jdml._typing import PyTree
from jdml.aggregate import mean_gradients
from jdml.compiler.planning.fsdp_exchange import exact_request
from jdml.plan.step_plan import Decision
from jdml.rewrite import fuse_attention, in_pieces, remat_blocks
from jdml.runtime.wording import format_bytes
from jdml.sharding import describe
from jdml.sharding.divisibility import count_shards
from jdml.sharding.host_arrays import is_key, put_local_shards, to_host
from jdml.sharding.paths import leaves_with_paths
from jdml.sharding.platforms import first_device, platform
from jdml.sharding.samples import resolve_sample_dims
from jdml.tracing.primitives import get_named_axes, get_primitive_name
from jdml.tracing.walk import walk_equations
from jdml.train import TrainState, TrainStep
from jdml.train.loss_scale import DynamicLossScaleState, all_finite, dynamic_loss_scale
from jdml.train.step.assembly import WORKERS, get_batch_axes
from jdml.train.step.compiled import make_gradient_reporting_step
from jdml.train.step.consensus import mean_over_dim_0
from jdml.train.step.program import GradientReportingProgram, make_step_keys
from jdml.trainer.compilation.step import BuiltStep, build_step
from jdml.trainer.debug.exchange_errors import ExchangeCheck, WorkerGradientsProgram
from jdml.trainer.debug.harmful_errors import HarmFilter
from jdml.trainer.debug.reference import (
    MeanGradientsCall,
    ReferenceInputs,
    ReferenceStep,
    find_mean_gradients,
)
from jdml.trainer.debug.reference_layout import ReferenceLayout, find_reference_layout
from jdml.trainer.debug.rounding import (
    RoundingTolerances,
    find_angle_weights,
    find_coarsest_epsilon,
    min_tolerance,
    perturb,
    suggest_higher_precision,
)
from jdml.trainer.debug.verification import (
    ArrayDistance,
    StepOutcome,
    Verification,
    compute_distances,
    find_undecided,
    relative_errors,
)
from jdml.trainer.state.held import HeldTrainState, copy_with_sharding
from jdml.trainer.state.trainer_state import TrainerState
from jdml.trainer.task.loss_call import LossExtras
from jdml.trainer.task.task import Task

Rewrite = Callable[[Any], Any]

_MAX_PROBES = 12
"""The number of probes after which an unexplained error counts as a difference.

Discontinuous results, such as an accuracy or a ReLU near zero, change in only some probes.
"""


class _ComparisonScope(NamedTuple):
    """One way to run the comparison.

    Attributes:
      layout: The devices of the reference.
      reference: The reference step.
      not_compared: Descriptions of what this scope leaves out.
      batch: The batch, possibly truncated to save memory.
      has_exact_update: False if the workers compress their gradients, which changes the update.
    """

    layout: ReferenceLayout
    reference: ReferenceStep
    not_compared: list[str]
    batch: PyTree
    has_exact_update: bool


def verify(state: TrainerState, batch: PyTree, tolerance: float | None) -> Verification:
    """Runs the next step and the reference, and changes no state."""
    planned = state.planned_step
    batch = planned.step.place(batch) if jax.process_count() > 1 else batch
    memory = state.task.options.budget(list(planned.mesh.devices.flat)).limit
    state_bytes = describe(planned.abstract).bytes_per_device
    for scope in _iter_scopes(state, batch, memory, state_bytes):
        if (result := _compare(state, scope, tolerance, memory - state_bytes)) is not None:
            return result
    raise ValueError(
        f"verify: your own program does not fit into {format_bytes(memory)} on each device, beside "
        f"the training state of {format_bytes(state_bytes)}. Pass shorter samples, or verify a "
        "smaller model."
    )


def _compare(
    state: TrainerState, scope: _ComparisonScope, tolerance: float | None, free: float
) -> Verification | None:
    """Runs one comparison; returns None if the reference needs more than ``free`` bytes."""
    layout, reference, not_compared, batch, has_exact_update = scope
    planned = state.planner.step_for(batch)
    exchange = ExchangeCheck(planned, tolerance)
    if reference.optimizer is None:
        planned = build_step(_without_update(planned.task), planned.plan)
    # The verdict uses a step without FSDP or pipeline codecs. If the real step has one, it runs
    # too, and its gradient errors are reported separately.
    exact = _without_codecs(planned)
    run = functools.partial(_run_step, state, batch, layout, reference.optimizer is not None)
    start, actual = run(exact, exchange)
    compressed = None if exact is planned else run(planned)[1]
    with jax.set_mesh(None):
        compiled, size = layout.compile(reference, start)
        if size > free:
            return None
        comparison = _ReferenceComparison(compiled, start, actual)
        update_errors = {} if has_exact_update else comparison.pop_update_errors()
        errors = comparison.errors(actual)
        if not _all_finite(comparison.expected.gradients):
            not_compared.append("gradients that are not finite in your own program either")
        task, backend = state.task, platform(planned.mesh)
        epsilon = find_coarsest_epsilon(task.jaxpr, backend)
        measured = RoundingTolerances(errors.by_name(), tolerance or min_tolerance(epsilon))
        undecided: tuple[str, ...] = ()
        if tolerance is None and measured.are_exceeded:
            undecided = comparison.widen_tolerances(measured, epsilon, find_angle_weights(task))
        if exchange.suspects:
            comparison.drop_harmless_errors(exchange, reference.sample_dims, epsilon, task)
        num_workers = reference.num_workers or 1
        return Verification(
            f"{num_workers} workers of one device each" if num_workers > 1 else layout.name,
            float(actual.loss),
            float(comparison.expected.loss),
            errors={path: measured.errors[path] for path in errors.gradients},
            tolerance=max(measured.limits[path] for path in errors.gradients),
            other_errors={name: measured.errors[name] for name in errors.non_gradients()},
            tolerances=measured.limits,
            not_compared=tuple(not_compared),
            codec_errors={} if compressed is None else comparison.errors(compressed).gradients,
            update_errors={
                path: x for path, x in update_errors.items() if path in errors.gradients
            },
            num_zeros=int(_count_zeros(comparison.expected.gradients)),
            undecided=undecided,
            remedy=suggest_higher_precision(task, backend),
            exchange_errors=exchange.errors,
            uncompressed=tuple(path for x in exchange.means for path in x.uncompressed),
        )


class _ReferenceComparison:
    """Runs the reference, and measures errors against its outcome, ``expected``."""

    def __init__(
        self,
        reference: Callable[[ReferenceInputs], StepOutcome],
        start: ReferenceInputs,
        actual: StepOutcome,
    ) -> None:
        self._reference, self._start, self._actual = reference, start, actual
        self._before = StepOutcome(
            None, {}, {}, _leaves_by_path(start.state), _leaves_by_path(start.params)
        )
        expected = reference(start)
        self.expected = expected._replace(state={x: expected.state[x] for x in actual.state})

    def errors(self, actual: StepOutcome) -> StepOutcome:
        """Returns the relative errors of an outcome, as Python floats."""
        return jax.tree.map(float, to_host(relative_errors(actual, self.expected, self._before)))

    def pop_update_errors(self) -> dict[str, float]:
        """Returns the errors of the updated weights, and excludes them from later comparisons."""
        errors = self.errors(self._actual).weights
        self.expected = self.expected._replace(weights={})
        return errors

    def widen_tolerances(
        self, tolerances: RoundingTolerances, epsilon: float, unrounded: set[str]
    ) -> tuple[str, ...]:
        """Widens ``tolerances`` in place, by probing until rounding explains the step's errors.

        Args:
          tolerances: The step's error and its limit, for each array.
          epsilon: The relative size of the perturbations.
          unrounded: The paths of weights that are perturbed only by float32's rounding error.

        Returns:
          The names of the *undecided* arrays, whose errors are tolerated but too large to trust.
        """
        start, step_distances = self._start, self._distances(self._actual)
        for seed in range(1, _MAX_PROBES + 1):
            params = perturb(start.params, epsilon, seed, unrounded)
            gradients = perturb(start.gradients, epsilon, seed)
            probe = self._reference(start._replace(params=params, gradients=gradients))
            weights = _rebase_updates(probe.weights, _leaves_by_path(params), self._before.weights)
            changes = self.errors(probe._replace(weights=weights)).by_name()
            tolerances.widen(changes, self._distances(probe), step_distances)
            undecided = find_undecided(tolerances.errors, tolerances.limits)
            # Another probe may still show that an undecided array is zero except for rounding.
            if not tolerances.are_exceeded and not undecided:
                break
        return undecided

    def drop_harmless_errors(
        self, exchange: ExchangeCheck, sample_dims: PyTree, epsilon: float, task: Task
    ) -> None:
        """Sets those of a codec's large errors to zero, in place, that do not harm training."""
        start, expected = self._start, self.expected
        probe = functools.partial(
            perturb, start.params, epsilon, unrounded=find_angle_weights(task)
        )
        harm = HarmFilter(self._reference, start, expected, sample_dims, probe, exchange.suspects)
        for path, entries in exchange.suspects.items():
            place = functools.partial(put_local_shards, sharding=expected.gradients[path].sharding)
            placed = jax.tree.map(place, entries)
            exchange.errors[path] = harm.apply(path, exchange.errors[path], placed)

    def _distances(self, actual: StepOutcome) -> dict[str, ArrayDistance]:
        return jax.tree.map(float, to_host(compute_distances(actual, self.expected)))


@jax.jit
def _rebase_updates(
    new: dict[str, Any], start: dict[str, Any], old: dict[str, Any]
) -> dict[str, Any]:
    """Returns ``old + (new - start)``: a probe's updates, applied to the unperturbed weights."""
    floats = {path: x for path, x in new.items() if jnp.issubdtype(x.dtype, jnp.floating)}
    return new | {path: old[path] + (x - start[path]) for path, x in floats.items()}


def _iter_scopes(
    state: TrainerState, batch: PyTree, memory: float, held: float
) -> Iterator[_ComparisonScope]:
    """Yields the scopes estimated to fit beside ``held`` bytes of state, most complete first."""
    planned, loss = state.planned_step, state.task.model_loss
    full_task = state.task.replace(loss=loss, batch=jax.eval_shape(lambda x: x, batch))
    loss_fn = functools.partial(loss.call, training=True)
    mean_calls = _find_worker_means(full_task)
    has_codec = any(x.codec is not None for x in mean_calls or ())
    for task, rewrite, notes in _iter_smaller_references(full_task, planned):
        stateless = task.replace(
            optimizer=optax.identity(), has_workers=False, per_worker_reason=None
        )
        # The three copies are the step's gradients, and a probe's gradients and weights.
        if layout := find_reference_layout(planned, stateless, memory - held, num_copies=3):
            optimizer, num_workers = None, _num_reference_workers(planned)
            if (num_workers or 1) > 1:
                notes.append("loss and state of the whole batch, as workers draw their own numbers")
            # Updated weights are compared only if the reference gets an optimizer. Every other
            # branch notes why it gets none.
            if task.options.privacy is not None:
                notes.append("the clipping, the noise and the updated weights of the private step")
            elif mean_calls is None:
                notes.append("what the workers exchange, and their updated weights")
            # The effect of transforming gradients before their mean would be indistinguishable from
            # the codec's error.
            elif has_codec and not all(x.is_first for x in mean_calls):
                notes.append(
                    "the updated weights, because the chain changes each worker's gradient before "
                    "mean_gradients; clipping and Adam belong after it"
                )
            elif layout.fits(task, memory - 2 * held, num_copies=7):
                optimizer = task.masks.reference
            else:
                notes.append("the updated weights, for lack of memory")
            structure, trained = loss.structure, task.optimized
            step = ReferenceStep(
                structure,
                rewrite(loss_fn),
                task.tracer,
                trained,
                optimizer,
                num_workers,
                task.sample_dims,
            )
            truncated = jax.tree.map(_truncate, batch, task.batch)
            yield _ComparisonScope(layout, step, notes, truncated, has_exact_update=not has_codec)


def _find_worker_means(task: Task) -> list[MeanGradientsCall] | None:
    """Lists the optimizer's ``mean_gradients`` calls; None if one device cannot do its update."""
    if not task.has_workers:
        return []
    return (
        None if task.loss_per_worker else find_mean_gradients(task.masks.reference, task.optimized)
    )


def _iter_smaller_references(
    task: Task, planned: BuiltStep
) -> Iterator[tuple[Task, Rewrite, list[str]]]:
    """Yields ``(task, loss rewrite, what is not compared)`` for ever smaller references.

    It starts with the full task, then halves the batch repeatedly, and finally adds the rewrites
    that save memory.
    """
    yield task, lambda function: function, []
    full_size, notes = task.batch_size, []
    # Each smaller batch must still split evenly into shards and micro-batches.
    batch_multiple = count_shards(get_batch_axes(planned.mesh), planned.mesh)
    if (pipeline := planned.plan.stages.value) is not None:
        batch_multiple *= pipeline.micro_batches * task.accumulate
    elif task.options.loss_per_part or not task.whole_batch:
        batch_multiple *= task.accumulate
    while (half := task.batch_size // (2 * batch_multiple) * batch_multiple) > 0:
        smaller = task.replace(batch=_resize_batch(task, half))
        try:
            _ = smaller.jaxpr
        except (TypeError, ValueError, AssertionError):  # The loss needs a larger batch.
            break
        task = smaller
        notes = [f"all but the first {task.batch_size} of {full_size} examples, for lack of memory"]
        yield task, lambda function: function, [*notes]

    def rewrite(function: Any) -> Any:
        fused = fuse_attention(function, device=first_device(planned.mesh))
        return remat_blocks(in_pieces(fused, 64) if planned.plan.pieces.value > 1 else fused)

    notes.append("the rewrites that save memory, without which the reference does not fit")
    yield dataclasses.replace(task, loss=rewrite(task.loss)), rewrite, notes


def _resize_batch(task: Task, batch_size: int) -> PyTree:
    """Returns the shapes of the task's batch for another batch size."""
    leaves, structure = jax.tree.flatten(task.batch)
    dims = resolve_sample_dims("verify", task.batch, task.sample_dims)

    def resize(x: jax.ShapeDtypeStruct, dim: int | None) -> jax.ShapeDtypeStruct:
        shape = [
            n // task.batch_size * batch_size if i == dim else n for i, n in enumerate(x.shape)
        ]
        return jax.ShapeDtypeStruct(shape, x.dtype)

    return jax.tree.unflatten(structure, map(resize, leaves, dims))


def _truncate(x: Any, like: jax.ShapeDtypeStruct) -> Any:
    return x if x.shape == like.shape else x[tuple(map(slice, like.shape))]


def _num_reference_workers(planned: BuiltStep) -> int | None:
    """Returns the number of workers that the reference must emulate, or None.

    A per-worker loss that draws random numbers needs all workers to reproduce them. A loss that
    only uses collectives needs one worker, to bind the axis name.
    """
    if not planned.task.loss_per_worker:
        return None
    equations = list(walk_equations(planned.task.jaxpr))
    if any(get_primitive_name(equation) == "random_bits" for equation in equations):
        return planned.mesh.shape[WORKERS]
    return 1 if any(WORKERS in get_named_axes(equation) for equation in equations) else None


def _without_update(task: Task) -> Task:
    """Returns the task with a no-op optimizer; workers average their gradients exactly."""
    optimizer: Any = optax.set_to_zero()
    if task.has_workers:
        optimizer = optax.chain(mean_gradients(WORKERS), optimizer)
    if task.scales_loss:
        optimizer = dynamic_loss_scale(optimizer, WORKERS)
    options = dataclasses.replace(
        task.options,
        privacy=None,
        optimizer_memory="device",
        skip_not_finite=False,
        local_steps=False,
    )
    return task.replace(optimizer=optimizer, options=options, has_auto_local_steps=False)


def _without_codecs(planned: BuiltStep) -> BuiltStep:
    plan = planned.plan
    request, pipeline = plan.fsdp_exchange.value, plan.stages.value
    if request is not None and not request.is_optional:
        plan = dataclasses.replace(plan, fsdp_exchange=Decision(exact_request(), "jdml"))
    elif pipeline is not None and (pipeline.codec or pipeline.ends_codec):
        pipeline = dataclasses.replace(pipeline, codec=None, ends_codec=None)
        plan = dataclasses.replace(plan, stages=Decision(pipeline, plan.stages.chosen_by))
    return planned if plan is planned.plan else build_step(planned.task, plan)


def _run_step(
    state: TrainerState,
    batch: PyTree,
    layout: ReferenceLayout,
    updates: bool,
    planned: BuiltStep,
    exchange: ExchangeCheck | None = None,
) -> tuple[ReferenceInputs, StepOutcome]:
    """Runs one step on a copy of the state; ``updates`` selects whether weights are compared.

    Returns the inputs for the reference and the step's outcome, both on the reference's devices.
    ``exchange`` is given the workers' gradients to measure.
    """
    loss, (params, model_state) = state.task.model_loss, state.weights()
    exchange = exchange if exchange is not None and exchange.means else None
    init_state, step = make_gradient_reporting_step(
        planned.step, GradientReportingProgram if exchange is None else WorkerGradientsProgram
    )
    # Reuse the current optimizer state only if there is one and the updates are compared.
    live = state.held.live().read() if isinstance(state.held, HeldTrainState) else None
    opt_state = live.opt_state if live is not None and updates else None

    def copy_state() -> TrainState:
        if opt_state is not None:
            init_state.abstract(params, state.key, model_state)
            return jax.tree.map(copy_with_sharding, live)
        new = init_state(params, state.key, model_state)
        return (
            new
            if live is None
            else new._replace(step=copy_with_sharding(live.step), key=copy_with_sharding(live.key))
        )

    new, metrics, scale = _take_step(step, copy_state, batch)
    num_workers = planned.mesh.shape[WORKERS] if planned.task.loss_per_worker else 1
    # Recreate the random keys that the step used, so that the reference draws the same numbers.
    keys, update_key = _step_keys(TrainState(new.step - 1, (), (), (), new.key), num_workers)
    new_params, new_state = step.consensus(new)
    if exchange is not None:
        exchange.measure(metrics.pop(WorkerGradientsProgram.WORKERS_KEY), update_key)

    def place(tree: PyTree) -> PyTree:
        with jax.set_mesh(None):
            return layout.place(tree)

    gradients = _leaves_by_path(place(metrics.pop(GradientReportingProgram.KEY)))
    state_arrays = _leaves_by_path(place(loss.unwrap_state(new_state))) if loss.stores_state else {}
    if num_workers > 1:  # Each worker has different random keys, so keys are not compared.
        state_arrays = {path: x for path, x in state_arrays.items() if not is_key(x)}
    weights = _leaves_by_path(place(step.with_frozen(new_params))) if updates else {}
    metrics = _leaves_by_path(place(metrics))
    moving_average = (
        loss.evaluation_weights(params, model_state) if loss.call.takes_average else None
    )
    if opt_state is not None:  # the reference is one worker
        leaves, per_worker_flags = map(
            jax.tree.leaves, (place(opt_state), step.per_worker.opt_state)
        )
        with jax.set_mesh(None):
            opt_state = [
                mean_over_dim_0(x) if per_worker else x
                for x, per_worker in zip(leaves, per_worker_flags, strict=True)
            ]
    start = ReferenceInputs(
        place(params),
        place(loss.unwrap_state(model_state, keys[0])),
        opt_state,
        layout.place_batch(batch),
        place(keys),
        place(update_key),
        place(np.float32(scale)),
        gradients if updates else {},
        place(LossExtras(loss.get_step(model_state), moving_average)),
    )
    return start, StepOutcome(metrics.pop("loss"), metrics, gradients, state_arrays, weights)


def _take_step(
    step: TrainStep, copy_state: Callable[[], TrainState], batch: PyTree
) -> tuple[TrainState, dict[str, Any], float]:
    """Returns ``(state, metrics, loss scale)``, retrying with a lower scale after an overflow."""
    reduced_scale = None
    while True:
        state, scale = copy_state(), 1.0
        if has_scale := isinstance(state.opt_state, DynamicLossScaleState):
            if reduced_scale is not None:
                state = state._replace(opt_state=state.opt_state._replace(loss_scale=reduced_scale))
            scale = float(state.opt_state.loss_scale)
        with _without_warnings():
            state, metrics = jax.block_until_ready(step(step.stacked(state), batch))
        # The step lowers the scale after an overflow. The next attempt starts from that scale.
        if not has_scale or float(reduced_scale := state.opt_state.loss_scale) >= scale:
            return step.unstacked(state), metrics, scale


@contextlib.contextmanager
def _without_warnings() -> Iterator[None]:
    """Silences the step that ``verify`` runs.

    The real step gives its own warnings. This one would also report the traffic of the gradients
    that it returns.
    """

    def drop(_: logging.LogRecord) -> bool:
        return False

    (log := logging.getLogger("jdml.train")).addFilter(drop)
    try:
        with warnings.catch_warnings(action="ignore", category=UserWarning):
            yield
    finally:
        log.removeFilter(drop)


_all_finite = jax.jit(all_finite)
_step_keys = jax.jit(make_step_keys, static_argnums=1)


def _leaves_by_path(tree: PyTree) -> dict[str, jax.Array]:
    return dict(leaves_with_paths(tree))


@jax.jit
def _count_zeros(gradients: PyTree) -> jax.Array:
    return jnp.stack([jnp.all(x == 0) for x in jax.tree.leaves(gradients)]).sum()
