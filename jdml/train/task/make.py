"""Builds a ``Task`` by tracing the user's model, loss and optimizer.

Tracing validates the program, and shows which parameters are trained, which state the loss updates,
and whether the Optax chain communicates between workers. The Trainer's constructor calls
:func:`make_task`; the other public functions adapt or describe an existing task.

Three overlapping sets of parameters appear below:

- ``frozen``: the paths that the optimizer must not update, as selected by ``frozen=``.
- ``optimized``: the floating-point parameters that are not frozen. The optimizer sees only these.
- ``trained``: the parameters in the training state: all that are not frozen, and frozen ones that
  the loss overwrites, or that are ``tied``: shared by several paths, of which ``frozen=`` does not
  match the first.
"""

import dataclasses
import functools
from collections.abc import Callable, Collection
from typing import Any, Protocol

import jax
import jax.numpy as jnp

from jdml._checks import abridged
from jdml._internals.errors import is_of_unbound_axis
from jdml._typing import FrozenSelector, PyTree
from jdml.compiler.drivers.loss import apply_precision_option
from jdml.compiler.gradient_passes.fp8_scales import get_fp8_scales
from jdml.compiler.gradient_passes.frozen import FrozenSplit, filter_trainable
from jdml.compiler.pipeline.pipeline import Pipeline
from jdml.sharding.mesh import WORKERS
from jdml.sharding.paths import leaves_with_paths
from jdml.step.build.workers.errors import explain_axis_errors
from jdml.step.capture.model_structure import ModelStructure
from jdml.step.capture.own_layout import OwnShardings
from jdml.train.loss_scale import has_loss_scale
from jdml.train.step.moving_average import MovingAverage
from jdml.train.task.batches import BatchReader
from jdml.train.task.frozen import select_frozen, without_gradients
from jdml.train.task.loss_call import LossCall
from jdml.train.task.masks import MaskChoice, choose_paths
from jdml.train.task.model_changes import LossEffects, find_effects
from jdml.train.task.optimizer import PathStyle, find_optimizer_call
from jdml.train.task.options import TrainerOptions
from jdml.train.task.per_worker_loss import PerWorkerLossReason, find_per_worker_reason
from jdml.train.task.pure_loss import ModelLoss, TracedConstantError
from jdml.train.task.static_fields import trace_with_static_fields
from jdml.train.task.task import Task
from jdml.train.task.user_mesh.model_tracer import ModelTracer


class InitialModel(Protocol):
    """What tracing needs of ``InitialWeights``."""

    form: ModelStructure
    shapes: tuple[PyTree, PyTree]

    @property
    def layout(self) -> OwnShardings: ...

    def create_unsharded(self, reason: str) -> None: ...


def make_task(
    initial: InitialModel,
    loss_fn: Callable[..., Any],
    optimizer: Any,
    reader: BatchReader,
    options: TrainerOptions,
    tracer: ModelTracer,
) -> Task:
    """Returns the task, given the arguments of ``Trainer``.

    Raises:
      ValueError: the loss or the optimizer does not work with this model.
    """

    # This may run several times, to find the batch's arrays that all examples share.
    def trace() -> Task:
        call = LossCall(loss_fn, initial.form, tracer)
        return _trace_task(call, initial.shapes, loss_fn, optimizer, reader, options)

    try:
        return trace_with_static_fields(trace, reader, options)
    except TracedConstantError:  # Tracing the model's creation leaked a tracer; create it eagerly.
        initial.create_unsharded(
            "keeps a traced array outside the model's variables (make it with NumPy)"
        )
        return trace_with_static_fields(trace, reader, options)


def retrace_task(
    loss_fn: Callable[..., Any],
    optimizer: Any,
    reader: BatchReader,
    frozen: FrozenSelector | None,
    old: Task,
) -> Task:
    """Returns a new task for the model of ``old``, after its loss has changed."""
    shapes = old.params, old.initial_state
    call = LossCall(loss_fn, old.model_loss.structure, old.tracer)
    # Restore the user's frozen= and sample_dims=, which the old task has replaced with its own.
    options = dataclasses.replace(old.options, frozen=frozen)
    if old.has_static_fields:
        options = dataclasses.replace(options, sample_dims=0)
    trace = functools.partial(_trace_task, call, shapes, loss_fn, optimizer, reader, options)
    task = trace_with_static_fields(trace, reader, options)
    task.effects.warn()
    return task


def _trace_task(
    call: LossCall,
    shapes: tuple[PyTree, PyTree],
    loss_fn: Callable[..., Any],
    optimizer: Any,
    reader: BatchReader,
    options: TrainerOptions,
) -> Task:
    """Selects the parameters to optimize, inspects the optimizer, and then traces the loss.

    The optimizer comes first, because it determines whether the loss may use the worker axis.
    ``shapes`` is the abstract ``(params, state)``.
    """
    params, state = shapes
    structure = call.structure
    frozen, tied = select_frozen(options.frozen, params, structure.shared)
    unfrozen = _freeze_all_but(params, _leaf_paths(params) - frozen).trained(params)
    _check_weights(unfrozen)
    optimized = filter_trainable(unfrozen)

    paths = options.optimizer_paths
    path_styles: list[PathStyle] = ["full", "short"] if paths == "auto" else [paths]
    chain = find_optimizer_call(optimizer, structure, optimized, path_styles)
    if options.precision == "float16":
        chain = chain.with_loss_scale()

    def effects_with(axes: list[str]) -> LossEffects:
        return find_effects(call, shapes, reader.example, _leaf_paths(optimized), axes)

    with explain_axis_errors(WORKERS if chain.has_workers else ()):
        if chain.has_workers:
            effects, per_worker_reason = _find_worker_effects(effects_with, options)
        else:
            effects, per_worker_reason = effects_with([]), None
    averaged = _leaf_paths(optimized) | tied
    loss = _make_model_loss(call, params, averaged, effects, options)
    # Frozen parameters are normally left out of the training state. A frozen parameter that the
    # loss overwrites must stay in it, and is only hidden from the optimizer.
    constant = frozen.difference(loss.written, tied)
    rewritten = loss.apply_rewrite(functools.partial(apply_precision_option, options=options))
    return Task(
        model_loss=loss,
        loss=without_gradients(rewritten, tied),
        model_state=jax.eval_shape(loss.initial_state, params, state),
        frozen=frozen,
        tied=tied,
        trained=_freeze_all_but(params, _leaf_paths(params) - constant).trained(params),
        masks=MaskChoice(chain),
        optimizer=chain.for_step(frozen - constant),
        options=dataclasses.replace(options, frozen=constant.__contains__ if constant else None),
        params=params,
        initial_state=state,
        batch=reader.example,
        optimized=optimized,
        effects=effects,
        has_workers=chain.has_workers,
        per_worker_reason=per_worker_reason,
        scales_loss=has_loss_scale(chain.tx),
        is_batch_placed=reader.is_placed,
        custom_pipeline=loss_fn if isinstance(loss_fn, Pipeline) else None,
    )


def _find_worker_effects(
    effects_with: Callable[[list[str]], LossEffects], options: TrainerOptions
) -> tuple[LossEffects, PerWorkerLossReason | None]:
    """Returns the loss's effects, and the reason for per-worker losses, if one is known yet.

    ``effects_with(axes)`` traces the loss with those axis names bound. Differing weights are
    another reason, but only the declared state reveals them, so ``lay_out_task`` checks that later.
    """
    if (reason := find_per_worker_reason(options)) is not None:
        return effects_with([WORKERS]), reason
    # Trace without the worker axis first. With the axis bound, a loss that only reads the axis size
    # would leave no sign of that in its jaxpr.
    try:
        return effects_with([]), None
    except Exception as error:  # Flax may wrap JAX's error in one of its own
        if not is_of_unbound_axis(error):
            raise
    return effects_with([WORKERS]), PerWorkerLossReason.NAMES_AXIS


def with_optimizer_paths(task: Task, num_workers: int) -> Task:
    """Returns the task with the style of parameter paths that the optimizer's masks expect.

    This needs the mesh, because some chains can be traced only for their number of workers.
    """
    if task.options.optimizer_paths != "auto":
        return task
    call = task.masks.used
    masks = choose_paths(call, task.optimized, num_workers if task.has_workers else None)
    optimizer = masks.used.for_step(task.frozen & _leaf_paths(task.trained))
    return task.replace(masks=masks, optimizer=optimizer).with_notes(*masks.messages)


def _make_model_loss(
    call: LossCall,
    params: PyTree,
    averaged: Collection[str],
    effects: LossEffects,
    options: TrainerOptions,
) -> ModelLoss:
    is_private = options.privacy is not None
    average = None
    if is_private and effects.written:
        raise ValueError(
            f"Trainer: loss_fn writes to {abridged(effects.written, 3)}, but with privacy= only "
            "their noisy gradient may change weights. Write to a copy (nnx.clone), or change them "
            "in the Optax chain."
        )
    if options.ema is not None:
        splits = (
            _freeze_all_but(params, averaged),
            _freeze_all_but(effects.state, effects.statistics),
        )
        average = MovingAverage(options.ema, *splits)
    return ModelLoss(call, effects.trace, effects.state, effects.written, average, is_private)


def describe_loss(task: Task) -> list[str]:
    """Returns messages on behavior of the loss that might surprise the user."""
    loss, effects = task.model_loss, task.effects
    lines = list(loss.call.messages)
    if loss.state_paths and not (effects.changed or get_fp8_scales(task.initial_state)):
        lines.append(f"{abridged(loss.state_paths, 3)}: neither trained nor changed by the loss")
    if loss.structure.adapters and not task.frozen:
        lines.append("all weights are trained; for adapters alone, pass frozen=all_but('lora')")
    if loss.written:
        lines.append(f"the step keeps what the loss writes to {abridged(loss.written, 3)}")
    if loss.average is not None:
        decay = loss.average.decay
        lines.append(f"the moving average's decay in update t is min({decay}, (1 + t) / (10 + t))")
    if loss.call.takes_average:
        lines.append("in evaluations, loss_fn's model and ema_model are both the average")
    return lines


def _check_weights(unfrozen: PyTree) -> None:
    """Raises ``ValueError`` if any unfrozen parameter is complex, or if none is a float."""
    dtypes = {path: x.dtype for path, x in leaves_with_paths(unfrozen)}
    if paths := [path for path, x in dtypes.items() if jnp.issubdtype(x, jnp.complexfloating)]:
        raise ValueError(
            f"Trainer: {abridged(paths, 3)} is complex, but only real weights are trained. Keep "
            "the real and the imaginary part as two, and join them with jax.lax.complex."
        )
    if not any(jnp.issubdtype(x, jnp.floating) for x in dtypes.values()):
        named = abridged([f"{path} is {x}" for path, x in dtypes.items()], 3)
        raise ValueError(f"Trainer: there are no floats to train ({named}); convert the weights.")


def _leaf_paths(tree: PyTree) -> frozenset[str]:
    return frozenset(path for path, _ in leaves_with_paths(tree))


def _freeze_all_but(tree: PyTree, paths: Collection[str]) -> FrozenSplit:
    """Returns a split of ``tree`` that marks every leaf outside ``paths`` as frozen."""
    is_other = tuple(path not in paths for path, _ in leaves_with_paths(tree))
    return FrozenSplit(jax.tree.structure(tree), is_other)
