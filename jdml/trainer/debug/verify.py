"""Implements ``Trainer.verify``, which compares one step with the user's single-device program.

1. Choose a *scope*: the most complete comparison that fits in memory.
2. Run the Trainer's real step, with its rewrites, kernels and precision, on a copy of the state.
   The step is modified only to return its gradients as well.
3. Run the reference (:mod:`.reference`) from the same inputs, and compute relative errors.
4. If an error is large, *probe* whether rounding explains it, by rerunning the reference with
   slightly perturbed weights (:mod:`jdml.step.verify.rounding`).
5. If the workers compress their gradients, check that the codec's error is of its usual size
   (:mod:`jdml.step.verify.exchange_errors`).
6. If the default matmul precision of a TPU or GPU leaves the answer open, repeat steps 2 to 5
   (:mod:`jdml.step.verify.exact_matmuls`).

A ``Task`` holds the loss, the optimizer, the batch shapes and the options from which a step is
built. *Workers* are data-parallel replicas, and a *codec* compresses what devices send.
"""

import dataclasses
import functools
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jdml._typing import PyTree
from jdml.aggregate import mean_gradients
from jdml.compiler.passes import LossSettings, run_loss_passes
from jdml.compiler.planning.fsdp_exchange import exact_request
from jdml.compiler.step_plan import Decision
from jdml.runtime.optimizing import is_falling_back
from jdml.runtime.wording import format_bytes
from jdml.sharding import describe
from jdml.sharding.batches.samples import resolve_sample_dims
from jdml.sharding.mesh import WORKERS, get_batch_axes
from jdml.sharding.multihost.arrays import is_key
from jdml.sharding.paths import leaves_with_paths, path_str
from jdml.sharding.platforms import first_device, platform
from jdml.sharding.trees.divisibility import count_shards
from jdml.step.verify.comparison import Comparison, Probe, Reruns, without_warnings
from jdml.step.verify.exact_matmuls import settle_with_exact_matmuls
from jdml.step.verify.exchange_errors import ExchangeCheck, Gradients
from jdml.step.verify.harmful_errors import GradientProbes, drop_harmless_errors
from jdml.step.verify.memory import REMEDY, explaining_lack_of_memory
from jdml.step.verify.outcome import StepOutcome
from jdml.step.verify.result import Verification
from jdml.step.verify.rounding import (
    find_angle_weights,
    find_coarsest_epsilon,
    min_tolerance,
    perturb,
    rounds_only_by_default,
    suggest_higher_precision,
)
from jdml.tracing.primitives import get_named_axes, get_primitive_name
from jdml.tracing.walk import walk_equations
from jdml.train import TrainState, TrainStep
from jdml.train.loss_scale import DynamicLossScaleState, dynamic_loss_scale
from jdml.train.step.compiled import make_gradient_reporting_step
from jdml.train.step.consensus import mean_over_dim_0
from jdml.train.step.diagnostics import MEAN_GRADIENTS, WORKER_GRADIENTS
from jdml.train.step.program import make_step_keys
from jdml.trainer.compilation.step import BuiltStep, build_step
from jdml.trainer.debug.exchange_errors import (
    find_compressed_means,
)
from jdml.trainer.debug.reference import (
    MeanGradientsCall,
    ReferenceInputs,
    ReferenceStep,
    find_mean_gradients,
)
from jdml.trainer.debug.reference_layout import ReferencePlacement, find_reference_layout
from jdml.trainer.state.held import HeldTrainState, copy_with_sharding
from jdml.trainer.state.trainer_state import TrainerState
from jdml.trainer.task.loss_call import LossExtras
from jdml.trainer.task.task import Task

Rewrite = Callable[[Any], Any]


class _ComparisonScope(NamedTuple):
    """One way to run the comparison.

    Attributes:
      layout: The devices of the reference.
      reference: The reference step.
      not_compared: Descriptions of what this scope leaves out.
      batch: The batch, possibly truncated to save memory.
      has_exact_update: False if the workers compress their gradients, which changes the update.
    """

    layout: ReferencePlacement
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
    task, backend = state.task, platform(planned.mesh)
    # `precision=` would skip exact matmuls, and with `tolerance=` the user has defined rounding.
    may_repeat = task.options.precision is None and tolerance is None
    with explaining_lack_of_memory():
        for scope in _iter_scopes(state, batch, memory, state_bytes):
            compare = functools.partial(_compare, state, scope, tolerance, memory - state_bytes)
            if (result := compare(backend)) is None:
                continue
            if may_repeat and rounds_only_by_default(task.jaxpr, backend):
                plans = [state.planner.step_for(scope.batch).plan]
                return settle_with_exact_matmuls(result, functools.partial(compare, None), plans)
            return result
    raise ValueError(
        f"verify: your own program does not fit into {format_bytes(memory)} on each device, beside "
        f"the training state of {format_bytes(state_bytes)}. Pass {REMEDY}."
    )


def _compare(
    state: TrainerState,
    scope: _ComparisonScope,
    tolerance: float | None,
    free: float,
    backend: str | None,
) -> Verification | None:
    """Runs one comparison; returns None if the reference needs more than ``free`` bytes.

    ``backend`` is the platform whose rounding of matmuls is allowed for, or None if they are exact.
    """
    layout, reference, not_compared, batch, has_exact_update = scope
    planned = state.planner.step_for(batch)
    if planned.plan.is_optimized.value and is_falling_back():
        planned = planned.rebuild(planned.plan.without_optimizations())
    means = find_compressed_means(planned)
    chain = planned.step.program.chain
    exchange = ExchangeCheck(planned.mesh, chain.one_message, tolerance)

    def measure_exchange(gradients: PyTree, key: jax.Array) -> None:
        for mean in means:
            exchange.measure(mean, _leaves_by_path(gradients), key, chain.wire_specs)

    if reference.optimizer is None:
        planned = build_step(_without_update(planned.task), planned.plan)
    # The verdict uses a step without FSDP or pipeline codecs. If the real step has one, it runs
    # too, and its gradient errors are reported separately.
    exact = _without_codecs(planned)
    run = functools.partial(_run_step, state, batch, layout, reference.optimizer is not None)
    start, actual = run(exact, measure_exchange if means else None)
    compressed = None if exact is planned else run(planned)[1].select(())
    with jax.set_mesh(None):
        compiled, size = layout.compile(reference, start)
        if size > free:
            return None
        expected = compiled(start)
        expected = expected._replace(state={path: expected.state[path] for path in actual.state})
        before = StepOutcome(None, {}, {}, *map(_leaves_by_path, (start.state, start.params)))
        comparison = Comparison(actual, expected, before)
        del actual, expected  # The comparison frees what it no longer needs.
        update_errors = {} if has_exact_update else comparison.pop_update_errors()
        task = state.task
        epsilon = find_coarsest_epsilon(task.jaxpr, backend)
        probes = _ReferenceProbes(compiled, start, task, epsilon)
        num_workers = reference.num_workers or 1
        result = comparison.judge(
            f"{num_workers} workers of one device each" if num_workers > 1 else layout.name,
            tolerance or min_tolerance(epsilon),
            Reruns(lambda: compiled(start), probes.run_perturbed) if tolerance is None else None,
        )
        if exchange.suspects:
            gradient_probes = probes.for_gradients(comparison.expected, reference.sample_dims)
            drop_harmless_errors(exchange, gradient_probes)
        remedy = "verify a Trainer without precision="
        if task.options.precision is None:
            remedy = suggest_higher_precision(task.jaxpr, backend)
        return dataclasses.replace(
            result,
            not_compared=(*not_compared, *result.not_compared),
            codec_errors={} if compressed is None else comparison.errors(compressed).gradients,
            update_errors={path: x for path, x in update_errors.items() if path in result.errors},
            remedy=remedy,
            exchange_errors=exchange.errors,
            uncompressed=tuple(path for x in means for path in x.uncompressed),
        )


@dataclasses.dataclass(frozen=True)
class _ReferenceProbes:
    """Runs the reference with other inputs than ``start``; ``epsilon`` is the size of rounding."""

    reference: Callable[[ReferenceInputs], StepOutcome]
    start: ReferenceInputs
    task: Task
    epsilon: float

    @functools.cached_property
    def _angle_weights(self) -> set[str]:
        return find_angle_weights(self.task.params, self.task.jaxpr)

    def run_perturbed(self, seed: int) -> Probe:
        """Returns the outcome for weights and gradients with other last bits."""
        start = self.start
        params = perturb(start.params, self.epsilon, seed, self._angle_weights)
        gradients = perturb(start.gradients, self.epsilon, seed)
        outcome = self.reference(start._replace(params=params, gradients=gradients))
        return Probe(outcome, _leaves_by_path(params))

    def for_gradients(self, expected: StepOutcome, sample_dims: PyTree) -> GradientProbes:
        """Returns what is needed to rule out a codec's harmless errors."""
        start = self.start
        return GradientProbes(
            expected.gradients,
            float(expected.loss) * float(start.scale),
            start.batch,
            sample_dims,
            with_rounding=lambda seed: self.run_perturbed(seed).outcome.gradients,
            with_batch=lambda batch: self.reference(start._replace(batch=batch)).gradients,
            with_offset=self._differentiate_with_offset,
        )

    def _differentiate_with_offset(self, path: str, offset: jax.Array) -> Gradients:
        def move(keys: jax.tree_util.KeyPath, weight: jax.Array) -> jax.Array:
            if path_str(keys) != path:
                return weight
            moved = weight.astype(jnp.float32) + offset
            return jax.device_put(moved.astype(weight.dtype), weight.sharding)

        params = jax.tree.map_with_path(move, self.start.params)
        return self.reference(self.start._replace(params=params)).gradients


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
                optimizer = task.masks.used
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
    return None if task.loss_per_worker else find_mean_gradients(task.masks.used, task.optimized)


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
    elif task.options.loss_per_part:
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
        settings = LossSettings(
            device=first_device(planned.mesh),
            min_attention_length=0,
            num_chunks=64 if planned.plan.num_chunks.value > 1 else 1,
            remat_fraction=1.0,
        )
        return run_loss_passes(function, settings)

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
    layout: ReferencePlacement,
    updates: bool,
    planned: BuiltStep,
    measure_exchange: Callable[[PyTree, jax.Array], None] | None = None,
) -> tuple[ReferenceInputs, StepOutcome]:
    """Runs one step on a copy of the state; ``updates`` selects whether weights are compared.

    Returns the inputs for the reference and the step's outcome, both on the reference's devices.
    ``measure_exchange`` is given the workers' gradients, and the optimizer's random key.
    """
    loss, (params, model_state) = state.task.model_loss, state.training_weights()
    init_state, step = make_gradient_reporting_step(
        planned.step,
        (MEAN_GRADIENTS,) if measure_exchange is None else (MEAN_GRADIENTS, WORKER_GRADIENTS),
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
    if measure_exchange is not None:
        measure_exchange(metrics.pop(WORKER_GRADIENTS), update_key)

    def place(tree: PyTree) -> PyTree:
        with jax.set_mesh(None):
            return layout.place(tree)

    gradients = _leaves_by_path(place(metrics.pop(MEAN_GRADIENTS)))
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
        with without_warnings():
            state, metrics = jax.block_until_ready(step(step.stacked(state), batch))
        # The step lowers the scale after an overflow. The next attempt starts from that scale.
        if not has_scale or float(reduced_scale := state.opt_state.loss_scale) >= scale:
            return step.unstacked(state), metrics, scale


_step_keys = jax.jit(make_step_keys, static_argnums=1)


def _leaves_by_path(tree: PyTree) -> dict[str, jax.Array]:
    return dict(leaves_with_paths(tree))
