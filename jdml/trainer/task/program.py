"""The user's program for one device, checked by tracing, and the task that is made from it."""

import copy
import dataclasses
import warnings
from collections.abc import Callable, Collection
from typing import Any

import jax

from jdml._checks import abridged
from jdml._typing import PyTree
from jdml.partition.pipeline import Pipeline
from jdml.rewrite.calls import Function
from jdml.rewrite.precision import mixed_precision
from jdml.sharding.paths import leaves_with_paths
from jdml.train.loss_scale import has_loss_scale
from jdml.train.step.assembly import WORKERS
from jdml.train.step.frozen import FrozenSplit, divide, trainable
from jdml.train.step.loss.fp8_scales import scales_of
from jdml.train.step.validate import unbound_axes_explained
from jdml.trainer.arguments import check_weights, warn_of_tied_weights
from jdml.trainer.options import Options
from jdml.trainer.task.average import MovingAverage
from jdml.trainer.task.batches import BatchReader
from jdml.trainer.task.effects import Effects, TracedConstantError, find_effects
from jdml.trainer.task.loss import ModelLoss
from jdml.trainer.task.loss_call import LossCall
from jdml.trainer.task.masks import MaskChoice, choose_paths
from jdml.trainer.task.optimizer import Paths, find_call
from jdml.trainer.task.task import RULES, Task
from jdml.trainer.weights.initial import InitialWeights


class Program:
    """A model's shapes, its loss and its optimizer; the arguments are those of ``Trainer``.

    Attributes:
      trained: The shapes of the parameters that the optimizer gets, with None for the others.
      optimizer: A way to call the chain, which :meth:`masks` may yet correct.
      effects: What the loss does to the model.

    Raises:
      ValueError: the loss or the optimizer does not work with this model.
    """

    def __init__(
        self,
        initial: InitialWeights,
        loss_fn: Callable[..., Any],
        optimizer: Any,
        reader: BatchReader,
        options: Options,
    ) -> None:
        self._loss_fn, self._batch, self.reader = loss_fn, reader.example, reader
        self.options = options
        try:
            self.effects = self._trace(initial, optimizer)
        except TracedConstantError:
            initial.create_whole(
                "keeps a traced array outside the model's variables (make it with NumPy)"
            )
            self.effects = self._trace(initial, optimizer)
        self.effects.warn()

    def _trace(self, initial: InitialWeights, optimizer: Any) -> Effects:
        self._form, (self._params, self._state) = initial.form, initial.shapes
        self._call = LossCall(self._loss_fn, self._form)
        unfrozen, frozen = self._params, self.options.frozen
        if frozen is not None:
            warn_of_tied_weights(frozen, self._params, self._form.shared)
            unfrozen = divide(self._params, frozen, "Trainer").trained(self._params)
        check_weights(unfrozen)
        self._frozen = _paths_of(self._params) - _paths_of(unfrozen)
        self.trained = trainable(unfrozen)
        paths = self.options.optimizer_paths
        kinds: list[Paths] = ["full", "short"] if paths == "auto" else [paths]
        self.optimizer = find_call(optimizer, self._form, self.trained, kinds)
        if self.options.precision == "float16":
            self.optimizer = self.optimizer.with_loss_scale()
        axes = [WORKERS] if self.optimizer.has_workers else []
        with unbound_axes_explained(WORKERS if axes else ()):
            shapes, trained = initial.shapes, _paths_of(self.trained)
            return find_effects(self._call, self._form, shapes, self._batch, trained, axes)

    def masks(self, num_workers: int) -> MaskChoice:
        """How the chain is called; some chains can be traced only for their number of workers."""
        first = self.optimizer
        if self.options.optimizer_paths != "auto":
            return MaskChoice(first, first)
        return choose_paths(first, self.trained, num_workers if first.has_workers else None)

    def adapters_not_in(self, saved: Collection[str]) -> frozenset[str]:
        """The trained adapters that a checkpoint with these leaves lacks, if it has others."""
        adapters = frozenset(path for path in _paths_of(self.trained) if "/lora/" in path)
        lacking = frozenset(path for path in adapters if f"params/{path}" not in saved)
        return lacking if lacking < adapters else frozenset()

    def freezing(self, paths: Collection[str]) -> "Program":
        """The same program, in which these parameters are frozen too."""
        new = copy.copy(self)
        new._frozen = self._frozen.union(paths)
        new.trained = _only(self._params, _paths_of(self.trained) - {*paths}).trained(self._params)
        new.optimizer = dataclasses.replace(self.optimizer, with_full_paths=None)
        return new

    @property
    def depends_on_rules(self) -> bool:
        """Whether the loss of :meth:`task` differs between the rules."""
        return bool(self.options.ema or self.effects.written or self.effects.widened)

    def task(self, rules: int, whole_batch: bool) -> tuple[ModelLoss, Task]:
        """The pure loss and the task, under the rules of this version."""
        loss, params = self._loss(rules), self._params
        # Frozen parameters are no part of the training state, so one that the loss changes is only
        # hidden from the optimizer.
        frozen = self._frozen.difference(loss.written)
        task = Task(
            loss=loss.rewritten(self.in_precision),
            scales_loss=has_loss_scale(self.optimizer.tx),
            params=params,
            model_state=jax.eval_shape(loss.initial_state, params, self._state),
            batch=self._batch,
            trained=_only(params, _paths_of(params) - frozen).trained(params),
            optimizer=self.optimizer.for_step(self._frozen - frozen),
            has_workers=self.optimizer.has_workers,
            average=loss.average,
            is_batch_placed=self.reader.is_placed,
            given_pipeline=self._loss_fn if isinstance(self._loss_fn, Pipeline) else None,
            options=dataclasses.replace(
                self.options, frozen=frozen.__contains__ if frozen else None
            ),
            rules=rules,
            whole_batch=whole_batch,
        )
        return loss, task

    def in_precision(self, function: Function) -> Function:
        """A function of the parameters, with the precision that the user has asked for."""
        precision = self.options.precision
        return function if precision is None else mixed_precision(function, precision)

    def with_masks(self, task: Task, masks: MaskChoice) -> Task:
        """The task with the chain that gets these paths."""
        if masks.used == self.optimizer:
            return task
        hidden = self._frozen & _paths_of(task.trained)
        return dataclasses.replace(task, optimizer=masks.used.for_step(hidden))

    def _loss(self, rules: int) -> ModelLoss:
        effects, is_private = self.effects, self.options.privacy is not None
        state, written, statistics = effects.state, effects.written, effects.statistics
        if rules < RULES:
            state, written, statistics = self._state, (), ()
            remedy = "a run of 0.4 goes on as it began. Start a new run in another folder"
            _warn_of_lost((*effects.written, *effects.widened), remedy)
        elif is_private:
            _warn_of_lost(written, "a private step changes weights only by their noisy gradient")
            written = ()
        average = None
        if self.options.ema is not None:
            averaged = _only(self._params, _paths_of(self.trained)), _only(state, statistics)
            average = MovingAverage(self.options.ema, *averaged, warms_up=rules == RULES)
        return ModelLoss(self._call, self._form, state, written, average, is_private)

    def lines(self, loss: ModelLoss) -> list[str]:
        """What a user might not expect of the loss."""
        lines = list(self._call.lines)
        if loss.state_paths and not (self.effects.changed or scales_of(self._state)):
            paths = abridged(loss.state_paths, 3)
            lines.append(f"{paths}: neither trained nor changed by the loss")
        if tallies := self.effects.tallies:
            lines.append(
                f"{abridged(tallies, 3)}: metrics are averaged over batches and workers, not "
                "summed; divide a count by the batch's rows to get its share of all rows"
            )
        if self._form.adapters and not self._frozen:
            lines.append("all weights are trained; for adapters alone, pass frozen=all_but('lora')")
        if loss.written:
            lines.append(f"the step keeps what the loss writes to {abridged(loss.written, 3)}")
        if loss.average is not None and loss.average.warms_up:
            decay = loss.average.decay
            lines.append(
                f"the moving average's decay in step t is min({decay}, (1 + t) / (10 + t))"
            )
        if self._call.takes_average:
            lines.append("in evaluations, loss_fn's model and ema_model are both the average")
        return lines


def _warn_of_lost(paths: Collection[str], reason: str) -> None:
    if paths:
        warnings.warn(
            f"Trainer: what loss_fn writes to {abridged(paths, 3)} is not kept as written, because "
            f"{reason}.",
            stacklevel=5,
        )


def _paths_of(tree: PyTree) -> frozenset[str]:
    return frozenset(path for path, _ in leaves_with_paths(tree))


def _only(tree: PyTree, paths: Collection[str]) -> FrozenSplit:
    """The split that calls all other leaves frozen."""
    is_other = tuple(path not in paths for path, _ in leaves_with_paths(tree))
    return FrozenSplit(jax.tree.structure(tree), is_other)
