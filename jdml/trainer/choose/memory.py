"""Makes a step fit its devices: by micro-batches and recomputed blocks, and then by pieces."""

import functools
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Literal, NamedTuple

import jax

from jdml._typing import PyTree
from jdml.plan.device_memory import MemoryBudget, held_by_others
from jdml.plan.layout import Layout
from jdml.plan.memory import gigabytes
from jdml.plan.step_plan import MemoryPolicy, Recomputation, StepMemory
from jdml.plan.traced.unknown import unknown_operation
from jdml.train.step.assembly import WORKERS
from jdml.train.step.frozen import trainable
from jdml.trainer.build.step import BuiltStep
from jdml.trainer.choose.costs import Costs
from jdml.trainer.choose.pieces import Pieces
from jdml.trainer.choose.remat import RematSearch
from jdml.trainer.options import Options
from jdml.trainer.task.task import Task

_NEGLIGIBLE = 0.01
"""Other arrays are not counted if they take less than this share of a device's memory."""

_OBVIOUS = 3
"""A step fits without a check if so many times its estimate fit."""

_LIKELY = 2
"""With a given ``remat``, no pieces are considered if so many times the estimate fit."""

_WORTH_MORE_PIECES = 0.9
"""Pieces that seem too large are compiled anyway, unless more leave this share of the estimate."""


def left_beside_others(
    options: Options, devices: Sequence[Any], own: PyTree, say: Callable[[str], None] | None = None
) -> MemoryBudget:
    """The budget less what the devices hold beside the Trainer's ``own`` arrays.

    The limit stays, so nothing is refused for arrays that the program may yet free.
    """
    budget = options.budget(devices)
    least = _NEGLIGIBLE * budget.usable
    others = held_by_others(devices, jax.tree.leaves(own), least)
    if others and say is not None:
        say(
            f"other arrays of this program take {gigabytes(others)} of the "
            f"{gigabytes(budget.usable)} on a device; the step gets the rest"
        )
    return budget._replace(usable=max(budget.usable - others, least))


def unknown_to_estimate(task: Task) -> str:
    """The name and line of an operation whose memory only the compiler knows, or ``""``."""
    if not task.checks_memory:
        return ""
    structure: Any = jax.tree.structure(task.params)
    is_trained = [x is not None for x in structure.flatten_up_to(trainable(task.trained))]
    return unknown_operation(task.jaxpr, is_trained, [WORKERS] if task.has_workers else [])


class MemoryChoice(NamedTuple):
    """The result of :func:`choose_memory`; ``on_pieces`` has a line for each huge array."""

    policy: MemoryPolicy
    memory: StepMemory
    on_pieces: tuple[str, ...]


def choose_memory(
    first: BuiltStep,
    build: Callable[[MemoryPolicy], BuiltStep],
    costs: Costs,
    layout: Layout,
    budget: MemoryBudget,
    say: Callable[[str], None],
    advice: str,
    may_refuse: bool,
) -> MemoryChoice:
    """Chooses by the estimate where that leaves no doubt, and else by compiling.

    Args:
      first: The step that saves memory only as the user has asked.
      build: Gives the step with a policy, the same one each time.
      costs: The formulas for its loss.
      layout: Its mesh and pipeline for the formulas. If the devices do not divide the batch, it has
        no axis of samples.
      budget: The bytes that a step may use.
      say: Shows a line.
      advice: Ends the message if nothing fits.
      may_refuse: Otherwise the smallest step is the result if none fits.

    Raises:
      ValueError: the step does not fit with anything that is left to the Trainer.
    """
    options, unknown = first.task.options, unknown_to_estimate(first.task)
    searches = _Searches(first, build, costs, layout, budget)
    search = searches.first
    level = search.levels[0]
    size = search.estimate(level)
    basis: Literal["estimate", "compiler", "too large"] = "estimate"
    # The estimate lacks a private step's gradient for each row.
    is_private = options.privacy is not None
    is_given = options.remat != "auto" and search.count == first.task.accumulate
    if not unknown and is_given and (_LIKELY * size <= budget.usable or not searches.has_pieces):
        margin = _LIKELY
    elif not unknown and _OBVIOUS * size <= budget.usable and not is_private:
        margin = _OBVIOUS
    else:
        if unknown:
            say(f"only the compiler knows the memory of the {unknown}")
        searches, search, found = searches.last(say)
        if found is None and may_refuse:
            error = search.does_not_fit(_all_advice(costs, layout, advice))
            if not is_given:
                raise error
            say(str(error))  # a step with the user's own choice is not refused
        level = search.levels[-1] if found is None else found
        size = search.least_size if found is None else search.peak(found)
        margin, basis = 1, "too large" if found is None else "compiler"
    policy = search.policy._replace(remat=level)
    # A process whose program differs may be about to measure a step, and meets this one here.
    build(policy).check_hosts()
    # A last resort may exceed the budget. With the same budget, a search would end there again.
    least_budget = float(min(margin * size, budget.usable))
    memory = StepMemory(float(size), basis, least_budget, search.num_blocks, unknown)
    pieces = searches.pieces
    return MemoryChoice(policy, memory, () if pieces is None else (*pieces.cut, *pieces.whole))


def _all_advice(costs: Costs, layout: Layout, advice: str) -> str:
    """The end of the message that nothing fits."""
    if costs.task.options.memory is None:
        advice += ". If the devices have more memory, give it as memory="
    if layout.stage > 1:
        advice += ". A larger micro_batches= saves as accumulate= does, and shortens the bubble"
    return costs.why_undivided(layout) + costs.pieces.advice + advice


class _Searches:
    """A search for the recomputed blocks, for each number of micro-batches that is tried."""

    def __init__(
        self,
        first: BuiltStep,
        build: Callable[[MemoryPolicy], BuiltStep],
        costs: Costs,
        layout: Layout,
        budget: MemoryBudget,
        pieces: Pieces | None = None,
    ) -> None:
        self._plain, self._build, self._costs, self._budget = first, build, costs, budget
        self._layout, self.pieces = layout, pieces
        self._with = functools.cache(self._search)

    @functools.cached_property
    def first(self) -> RematSearch:
        """That for the number which the formulas find best, or else for the task's own."""
        return self._with(self._best_count(self._budget.usable, 0) or self._plain.task.accumulate)

    @property
    def has_pieces(self) -> bool:
        """Whether the loss has huge arrays that may be computed in pieces."""
        return any(self._in_pieces())

    def last(
        self, say: Callable[[str], None]
    ) -> tuple["_Searches", RematSearch, Recomputation | None]:
        """The first search whose step fits, with its level; or else the smallest, with None."""
        failed = []
        for searches in self._worth_compiling():
            search, level = searches._compiled(say)
            if level is not None:
                return searches, search, level
            failed.append((searches, search))
        return *min(failed, key=lambda x: x[1].least_size), None

    def _worth_compiling(self) -> Iterator["_Searches"]:
        """These searches, and those with ever more pieces, without those that are far too large."""
        more = self._in_pieces()
        current: _Searches | None = self
        while current is not None:
            # Pieces cost time, so the step without any gets the benefit of the doubt.
            room = _OBVIOUS * self._budget.limit if current is self else self._budget.usable
            if (estimate := current._least_estimate) <= room:
                yield current
            following = next(more, None)  # only now, because it takes a trace
            if estimate > room and (
                following is None or following._least_estimate > _WORTH_MORE_PIECES * estimate
            ):
                yield current
            current = following

    @property
    def _least_estimate(self) -> float:
        if (estimate := self.first.least_estimate) <= self._budget.usable:
            return estimate
        most = self._costs.counts(self._layout)[-1:]
        return min([estimate, *(self._with(count).least_estimate for count in most)])

    def _in_pieces(self) -> Iterator["_Searches"]:
        layout, count = self._layout, self._plain.task.accumulate * self._layout.micro_batches
        for pieces, costs in () if self.first.is_hopeless else self._costs.in_pieces():
            # Pieces of the samples themselves may cross the micro-batches that are fixed already.
            if count == 1 or costs.is_exact(layout, count) == self._costs.is_exact(layout, count):
                yield _Searches(self._plain, self._build, costs, layout, self._budget, pieces)

    def _compiled(self, say: Callable[[str], None]) -> tuple[RematSearch, Recomputation | None]:
        """Compiles steps with ever more micro-batches, until one fits or none is left."""
        search, in_margin = self.first, None
        while True:
            parts = " in pieces" if self.pieces else ""
            parts += f" with {search.count} micro-batches" if search.count > 1 else ""
            is_open = len(search.levels) > 1
            question = "what must be recomputed" if is_open else "whether it fits"
            say(f"compiling the step{parts}, to see {question}")
            level = search.fastest_level()
            if level is not None:
                if search.peak(level) <= self._budget.usable:
                    return search, level
                in_margin = search, level
            if (smaller := self._after(search)) is None:
                return in_margin or (search, None)
            search = smaller

    def _after(self, failed: RematSearch) -> RematSearch | None:
        """The search with as many more micro-batches as the estimate was too low, or with all."""
        if failed.is_hopeless:
            return None
        if count := self._best_count(failed.corrected(self._budget.usable), failed.count):
            return self._with(count)
        more = (x for x in self._costs.counts(self._layout)[::-1] if x > failed.count)
        if count := next((x for x in more if self._costs.is_exact(self._layout, x)), None):
            last = self._with(count)
            # The sums of the gradients may take more than smaller activations save.
            return last if last.least_estimate < failed.least_estimate else None
        return None

    def _best_count(self, memory: float, above: int) -> int | None:
        costs, layout = self._costs, self._layout
        if not costs.task.may_accumulate or costs.case(layout, memory).refusal(layout):
            return None
        while option := costs.best(layout, memory, above):
            if costs.is_exact(layout, above := option.accumulate):
                return above
        return None

    def _search(self, count: int) -> RematSearch:
        case = self._costs.case(self._layout, self._budget.usable, count)
        policy = MemoryPolicy(count, pieces=self.pieces.number if self.pieces else 1)
        return RematSearch(self._plain, self._build, policy, case, self._layout, self._budget)
