"""Makes a ``Task`` of the user's model, loss and optimizer, which it checks by tracing them."""

import dataclasses
from collections.abc import Callable, Collection
from typing import Any

import jax

from jdml._checks import abridged
from jdml._internals.errors import is_of_unbound_axis
from jdml._typing import PyTree
from jdml.partition.pipeline import Pipeline
from jdml.runtime.warn import warn_once_per_job
from jdml.sharding.paths import leaves_with_paths
from jdml.train.loss_scale import has_loss_scale
from jdml.train.step.assembly import WORKERS
from jdml.train.step.frozen import FrozenSplit, divide, trainable
from jdml.train.step.loss.fp8_scales import scales_of
from jdml.train.step.validate import unbound_axes_explained
from jdml.trainer.arguments import check_weights, warn_of_tied_weights
from jdml.trainer.options import TrainerOptions
from jdml.trainer.task.average import MovingAverage
from jdml.trainer.task.batches import BatchReader
from jdml.trainer.task.effects import LossEffects, TracedConstantError, find_effects
from jdml.trainer.task.forms import ModelForm
from jdml.trainer.task.loss import ModelLoss, in_precision
from jdml.trainer.task.loss_call import LossCall
from jdml.trainer.task.masks import MaskChoice, choose_paths
from jdml.trainer.task.optimizer import OptimizerCall, Paths, find_call
from jdml.trainer.task.own_losses import OwnLosses, reason_in
from jdml.trainer.task.task import STEP_RULES, Task
from jdml.trainer.weights.initial import InitialWeights


def make_task(
    initial: InitialWeights,
    loss_fn: Callable[..., Any],
    optimizer: Any,
    reader: BatchReader,
    options: TrainerOptions,
) -> Task:
    """The task of a new run; the arguments are those of ``Trainer``.

    Raises:
      ValueError: the loss or the optimizer does not work with this model.
    """
    try:
        task = _traced(initial.form, initial.shapes, loss_fn, optimizer, reader, options)
    except TracedConstantError:
        initial.create_whole(
            "keeps a traced array outside the model's variables (make it with NumPy)"
        )
        task = _traced(initial.form, initial.shapes, loss_fn, optimizer, reader, options)
    task.effects.warn()
    return task


def retrace_task(
    loss_fn: Callable[..., Any],
    optimizer: Any,
    reader: BatchReader,
    options: TrainerOptions,
    old: Task,
) -> Task:
    """Like :func:`make_task`, for the model of an earlier task whose loss has changed."""
    shapes = old.params, old.first_state
    task = _traced(old.model_loss.form, shapes, loss_fn, optimizer, reader, options)
    task.effects.warn()
    return task


def _traced(
    form: ModelForm,
    shapes: tuple[PyTree, PyTree],
    loss_fn: Callable[..., Any],
    optimizer: Any,
    reader: BatchReader,
    options: TrainerOptions,
) -> Task:
    params, state = shapes
    call, unfrozen = LossCall(loss_fn, form), params
    if options.frozen is not None:
        warn_of_tied_weights(options.frozen, params, form.shared)
        unfrozen = divide(params, options.frozen, "Trainer").trained(params)
    check_weights(unfrozen)
    frozen, optimized = _paths_of(params) - _paths_of(unfrozen), trainable(unfrozen)

    paths = options.optimizer_paths
    kinds: list[Paths] = ["full", "short"] if paths == "auto" else [paths]
    chain = find_call(optimizer, form, optimized, kinds)
    if options.precision == "float16":
        chain = chain.with_loss_scale()

    def effects_with(axes: list[str]) -> LossEffects:
        return find_effects(call, form, shapes, reader.example, _paths_of(optimized), axes)

    with unbound_axes_explained(WORKERS if chain.has_workers else ()):
        if chain.has_workers:
            effects, own_losses = _on_workers(effects_with, options)
        else:
            effects, own_losses = effects_with([]), None
    loss = _model_loss(call, params, optimized, effects, options, STEP_RULES)
    return Task(
        **_with_frozen(loss, params, state, frozen, chain, options),
        params=params,
        first_state=state,
        batch=reader.example,
        optimized=optimized,
        effects=effects,
        has_workers=chain.has_workers,
        own_losses=own_losses,
        scales_loss=has_loss_scale(chain.tx),
        is_batch_placed=reader.is_placed,
        given_pipeline=loss_fn if isinstance(loss_fn, Pipeline) else None,
    )


def _on_workers(
    effects_with: Callable[[list[str]], LossEffects], options: TrainerOptions
) -> tuple[LossEffects, OwnLosses | None]:
    """The loss's effects, and the reason for own losses that the options or the loss give.

    Whether the workers' weights differ shows only in the step; ``choose_layout`` asks that.
    """
    if (reason := reason_in(options)) is not None:
        return effects_with([WORKERS]), reason
    # A trace with the axis would not show that the loss reads its size.
    try:
        return effects_with([]), None
    except Exception as error:  # Flax may wrap JAX's error in one of its own
        if not is_of_unbound_axis(error):
            raise
    return effects_with([WORKERS]), OwnLosses.NAMES_AXIS


def as_in_0_5(task: Task) -> Task:
    """The task of a run with workers that has begun under the second rules."""
    chain = task.masks.used
    return task.replace(
        **_with_frozen(
            task.model_loss, task.params, task.first_state, task.frozen, chain, task.options
        ),
        own_losses=task.own_losses or OwnLosses.OLD_RUN,
        has_chosen_local_steps=False,
        rules_version=2,
        notes=(),
    )


def as_in_0_4(task: Task, new_adapters: frozenset[str], whole_batch: bool) -> Task:
    """The task of a run that has begun under the first rules, and without these adapters."""
    effects, params, chain = task.effects, task.params, task.masks.used
    remedy = "a run of 0.4 goes on as it began. Start a new run in another folder"
    _warn_of_lost((*effects.written, *effects.widened), remedy)
    effects = dataclasses.replace(effects, state=task.first_state, written=(), statistics=())
    optimized = _only(params, _paths_of(task.optimized) - new_adapters).trained(params)
    if new_adapters:
        chain = dataclasses.replace(chain, with_full_paths=None)
    loss = _model_loss(task.model_loss.call, params, optimized, effects, task.options, 1)
    frozen = task.frozen | new_adapters
    return dataclasses.replace(
        task,
        **_with_frozen(loss, params, task.first_state, frozen, chain, task.options),
        optimized=optimized,
        own_losses=task.own_losses or (OwnLosses.OLD_RUN if task.has_workers else None),
        has_chosen_local_steps=False,
        rules_version=1,
        whole_batch=whole_batch,
        notes=(),
    )


def with_masks(task: Task, num_workers: int) -> Task:
    """The task whose chain gets the paths that its masks are written for.

    This needs the mesh, because some chains can be traced only for their number of workers.
    """
    if task.options.optimizer_paths != "auto":
        return task
    first = task.masks.used
    masks = choose_paths(first, task.optimized, num_workers if task.has_workers else None)
    masks = masks if task.rules_version > 1 else masks.as_in_0_4()
    masks.warn()
    optimizer = masks.used.for_step(task.frozen & _paths_of(task.trained))
    return task.replace(masks=masks, optimizer=optimizer).noting(*masks.lines)


def adapters_not_in(task: Task, saved: Collection[str]) -> frozenset[str]:
    """The trained adapters that a checkpoint with these leaves lacks, if it has others."""
    adapters = frozenset(path for path in _paths_of(task.optimized) if "/lora/" in path)
    lacking = frozenset(path for path in adapters if f"params/{path}" not in saved)
    return lacking if lacking < adapters else frozenset()


def _model_loss(
    call: LossCall,
    params: PyTree,
    optimized: PyTree,
    effects: LossEffects,
    options: TrainerOptions,
    rules_version: int,
) -> ModelLoss:
    written, is_private, average = effects.written, options.privacy is not None, None
    if is_private:
        _warn_of_lost(written, "a private step changes weights only by their noisy gradient")
        written = ()
    if options.ema is not None:
        averaged = _only(params, _paths_of(optimized)), _only(effects.state, effects.statistics)
        average = MovingAverage(options.ema, *averaged, warms_up=rules_version > 1)
    return ModelLoss(call, effects.trace, effects.state, written, average, is_private)


def _with_frozen(
    loss: ModelLoss,
    params: PyTree,
    state: PyTree,
    frozen: frozenset[str],
    chain: OptimizerCall,
    options: TrainerOptions,
) -> dict[str, Any]:
    """The fields of a task that depend on the loss's rules and on the frozen parameters."""
    # Frozen parameters are no part of the training state, so one that the loss changes is only
    # hidden from the optimizer.
    constant = frozen.difference(loss.written)
    return {
        "model_loss": loss,
        "loss": loss.rewritten(lambda function: in_precision(function, options.precision)),
        "model_state": jax.eval_shape(loss.initial_state, params, state),
        "frozen": frozen,
        "trained": _only(params, _paths_of(params) - constant).trained(params),
        "masks": MaskChoice(chain, chain),
        "optimizer": chain.for_step(frozen - constant),
        "options": dataclasses.replace(options, frozen=constant.__contains__ if constant else None),
    }


def loss_lines(task: Task) -> list[str]:
    """What a user might not expect of the loss."""
    loss, effects = task.model_loss, task.effects
    lines = list(loss.call.lines)
    if loss.state_paths and not (effects.changed or scales_of(task.first_state)):
        lines.append(f"{abridged(loss.state_paths, 3)}: neither trained nor changed by the loss")
    if effects.tallies:
        lines.append(
            f"{abridged(effects.tallies, 3)}: metrics are averaged over batches and workers, not "
            "summed; divide a count by the batch's rows to get its share of all rows"
        )
    if loss.form.adapters and not task.frozen:
        lines.append("all weights are trained; for adapters alone, pass frozen=all_but('lora')")
    if loss.written:
        lines.append(f"the step keeps what the loss writes to {abridged(loss.written, 3)}")
    if loss.average is not None and loss.average.warms_up:
        decay = loss.average.decay
        lines.append(f"the moving average's decay in step t is min({decay}, (1 + t) / (10 + t))")
    if loss.call.takes_average:
        lines.append("in evaluations, loss_fn's model and ema_model are both the average")
    return lines


def _warn_of_lost(paths: Collection[str], reason: str) -> None:
    if paths:
        warn_once_per_job(
            f"Trainer: what loss_fn writes to {abridged(paths, 3)} is not kept as written, because "
            f"{reason}."
        )


def _paths_of(tree: PyTree) -> frozenset[str]:
    return frozenset(path for path, _ in leaves_with_paths(tree))


def _only(tree: PyTree, paths: Collection[str]) -> FrozenSplit:
    """The split that calls all other leaves frozen."""
    is_other = tuple(path not in paths for path, _ in leaves_with_paths(tree))
    return FrozenSplit(jax.tree.structure(tree), is_other)
