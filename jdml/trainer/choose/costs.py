"""Predicts a task's time and memory on a layout, with its best number of micro-batches.

The choice of the mesh and that of the recomputed blocks both ask here, so one set of formulas
weighs the three ways to save memory against each other.
"""

import functools
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import jax
from jax.sharding import AbstractMesh, AxisType

from jdml import plan
from jdml._typing import PyTree
from jdml.partition.batches.cut import CutReport
from jdml.plan.traced.case import Remat
from jdml.sharding.samples import part_of
from jdml.train.state import WorkerRegion
from jdml.train.step.assembly import WORKERS
from jdml.train.step.frozen import trainable
from jdml.train.step.loss.whole_batch import find_cut
from jdml.train.step.offload import HOST
from jdml.trainer.choose.pieces import PieceChoices, Pieces
from jdml.trainer.task.task import Task

ABOUT_EQUAL = 1.05
"""Predicted times within this factor count as equal, and the plainer step is taken."""

SHARES = (0.8, 1.0)
"""Micro-batches fill the first share of the memory if they can, because the estimate is rough."""

_LEAST_GROWTH = 1.4
"""Each number of micro-batches that is tried is at least so many times the one before."""


_FREE_CUT = CutReport(True)
"""Micro-batches at their best: exact, with one forward pass and nothing of the whole batch."""


class Option(NamedTuple):
    """A number of micro-batches, and the prediction for it."""

    accumulate: int
    prediction: plan.Prediction


class Costs:
    """The planner's formulas for a task on these devices, with this choice of recomputation."""

    def __init__(self, task: Task, devices: Sequence[Any], remat: Remat) -> None:
        self.task, self.devices, self._remat = task, devices, remat
        self._state_bytes = functools.cache(self._bytes_of_optimizer)
        self._cut = functools.cache(self._find_cut)
        self._case = functools.cache(self._make_case)
        self.pieces = PieceChoices(task)

    def in_pieces(self) -> Iterator[tuple[Pieces, "Costs"]]:
        """The task in ever more pieces, with its formulas. Pieces are a kind of recomputation."""
        for pieces in self.pieces if self._remat != "none" else ():
            yield pieces, Costs(pieces.task, self.devices, self._remat)

    @property
    def knows_speed(self) -> bool:
        """The planner does not know the speeds of CPUs."""
        return self.devices[0].platform != "cpu"

    def case(self, layout: plan.Layout, memory: float, count: int | None = None) -> plan.LossCase:
        """The planner's case for a layout, with ``count`` micro-batches or else the task's own."""
        count = count or self.task.accumulate
        # What the tail costs hardly depends on the number of micro-batches.
        cut = self._first_cut(layout) if count != self.task.accumulate else _FREE_CUT
        return self._case_with(cut, layout, memory, count)

    def plain(self, layout: plan.Layout, memory: float) -> Option:
        """The option with the task's own number of micro-batches, whether it fits or not."""
        return Option(self.task.accumulate, self.case(layout, memory).predict(layout))

    def best(self, layout: plan.Layout, memory: float, above: int = 0) -> Option | None:
        """The fastest option that fits, with more than ``above`` micro-batches."""
        option = self.optimistic(layout, memory, above)
        if option is None or option.accumulate == self.task.accumulate:
            return option
        return self._best_with(self._first_cut(layout), layout, memory, above)

    def optimistic(self, layout: plan.Layout, memory: float, above: int = 0) -> Option | None:
        """A bound for :meth:`best`, which spares the trace that shows what micro-batches cost."""
        return self._best_with(_FREE_CUT, layout, memory, above)

    def counts(self, layout: plan.Layout) -> list[int]:
        """The numbers of micro-batches above 1 that the Trainer may choose, ascending."""
        counts = self._dividing(layout)
        return counts if counts and self._first_cut(layout).is_exact else []

    def is_exact(self, layout: plan.Layout, count: int) -> bool:
        """Whether so many give the whole batch's result; a loss may work on groups of samples."""
        return self._cut(self._workers(layout), count).is_exact

    def why_undivided(self, layout: plan.Layout) -> str:
        """For a message that nothing fits: why the Trainer has not chosen micro-batches."""
        if not self._dividing(layout) or (cut := self._first_cut(layout)).is_exact:
            return ""
        return (
            f". Micro-batches would change the result, because {cut.reason}; so the Trainer takes "
            "them only if you give accumulate= a number"
        )

    def _case_with(
        self, cut: CutReport, layout: plan.Layout, memory: float, count: int
    ) -> plan.LossCase:
        state = self._state_bytes(self._workers(layout))
        if self.task.options.zero and not self.task.has_workers:
            state /= layout.data
        return self._case(memory, count, state, cut.passes, cut.fixed_bytes * self._workers(layout))

    def _best_with(
        self, cut: CutReport, layout: plan.Layout, memory: float, above: int
    ) -> Option | None:
        plain = self.plain(layout, memory)
        fitting = [plain] if plain.prediction.fits and plain.accumulate > above else []
        if fitting and not (self.knows_speed and self._could_recompute_less(plain)):
            return plain
        for share in SHARES:
            if fitting := [*fitting, *self._options(cut, layout, share * memory, above)]:
                fastest = min(x.prediction.seconds for x in fitting)
                fast = [x for x in fitting if x.prediction.seconds <= ABOUT_EQUAL * fastest]
                return min(fast, key=lambda x: (x is not plain, x.prediction.recomputed))
        return None

    def _options(
        self, cut: CutReport, layout: plan.Layout, memory: float, above: int
    ) -> Iterator[Option]:
        """Those with micro-batches that fit, up to the first that cannot recompute less."""
        state = self.case(layout, memory).lower_bound(layout).memory
        if not cut.is_exact or state.parameters + 2 * state.gradients + state.optimiser > memory:
            return
        for count in (x for x in self._dividing(layout) if x > above):
            option = Option(count, self._case_with(cut, layout, memory, count).predict(layout))
            if option.prediction.fits:
                yield option
                if not self._could_recompute_less(option):
                    return

    def _could_recompute_less(self, option: Option) -> bool:
        return self._remat == "auto" and option.prediction.recomputed > 0

    def _dividing(self, layout: plan.Layout) -> list[int]:
        samples = self.task.num_rows
        # A pipeline has micro-batches of its own.
        if not self.task.may_accumulate or layout.stage > 1 or samples % layout.samples:
            return []
        rows, counts = samples // layout.samples, [1]
        for count in range(2, rows + 1):
            if rows % count == 0 and count >= _LEAST_GROWTH * counts[-1]:
                counts.append(count)
        return counts[1:]

    def _workers(self, layout: plan.Layout) -> int:
        return layout.data if self.task.has_workers else 1

    def _first_cut(self, layout: plan.Layout) -> CutReport:
        return self._cut(self._workers(layout), self._dividing(layout)[0])

    def _find_cut(self, num_workers: int, count: int) -> CutReport:
        task = self.task
        batch = part_of(task.batch, task.sample_dims, num_workers)
        arguments = task.loss, task.params, task.model_state, batch, task.sample_dims
        axes = [WORKERS] if task.has_workers else []
        return find_cut(*arguments, count, axes, task.options.frozen)

    def _make_case(
        self, memory: float, count: int, state: float, passes: int, fixed: int
    ) -> plan.LossCase:
        task = self.task
        return plan.LossCase(
            task.loss,
            task.params,
            task.batch,
            plan.topology_of(self.devices, memory=memory),
            accumulate=count,
            model_state=task.model_state,
            sample_dims=task.sample_dims,
            frozen=task.options.frozen,
            remat=self._remat,
            more_axes=("seq",) if task.is_left_to_jdml else (),
            optimizer_bytes=state,
            whole_batch=task.whole_batch and not task.options.loss_per_part,
            forward_passes=passes,
            whole_batch_bytes=fixed,
        )

    def _bytes_of_optimizer(self, num_workers: int) -> float:
        """What the chain and the moving average of one worker take of its devices."""
        task, trained = self.task, trainable(self.task.trained)
        mesh: Any = AbstractMesh((num_workers,), (WORKERS,), (AxisType.Auto,))
        region = WorkerRegion(mesh, WORKERS if task.has_workers else ())
        shared = jax.tree.map(lambda _: False, trained)
        try:
            with jax.set_mesh(None):
                state, _ = region.trace(task.optimizer.init, (trained,), (shared,))
        except ValueError:  # the chain is for another number of workers, and the step will say so
            state = ()
        size: float = sum(_sizes(state))
        if task.options.optimizer_memory == HOST:  # it comes for one weight at a time
            size *= max(_sizes(trained)) / sum(_sizes(trained))
        return size + (sum(_sizes(task.model_state["average"])) if task.average else 0)


def _sizes(tree: PyTree) -> list[int]:
    return [x.size * x.dtype.itemsize for x in jax.tree.leaves(tree)]
