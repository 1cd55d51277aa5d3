"""Makes a step fit its devices: by micro-batches and recomputed blocks, and then by pieces."""

import dataclasses
import functools
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import jax

from jdml._typing import PyTree
from jdml.plan.device_memory import MemoryBudget, held_by_others
from jdml.plan.memory import gigabytes
from jdml.plan.traced.case import Remat
from jdml.plan.traced.unknown import unknown_operation
from jdml.rewrite import in_pieces
from jdml.train.step.assembly import WORKERS
from jdml.train.step.frozen import trainable
from jdml.trainer.build.candidate import Candidate, MemoryChoice
from jdml.trainer.choose.costs import Costs
from jdml.trainer.choose.larger import LargerBatches
from jdml.trainer.choose.remat import RematSearch, planned_layout, recomputing
from jdml.trainer.choose.remat_levels import Level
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


def _is_checked(task: Task) -> bool:
    return task.options.limits_memory and not task.has_own_pipeline


def unknown_to_estimate(task: Task) -> str:
    """The name and line of an operation whose memory only the compiler knows, or ``""``."""
    if not _is_checked(task):
        return ""
    structure: Any = jax.tree.structure(task.params)
    is_trained = [x is not None for x in structure.flatten_up_to(trainable(task.trained))]
    return unknown_operation(task.jaxpr, is_trained, [WORKERS] if task.has_workers else [])


def fit_memory(
    plain: Candidate,
    costs: Costs,
    own: PyTree,
    say: Callable[[str], None],
    advice: str = "",
    *,
    known: MemoryChoice | None = None,
    unknown: str = "",
) -> Candidate:
    """The candidate with the micro-batches, recomputed blocks and pieces that the step needs.

    Args:
      plain: The step so far.
      costs: The formulas for its loss.
      own: The arrays that the Trainer has on the devices already.
      say: Shows a line.
      advice: Ends the message if nothing fits.
      known: The ``memory_choice`` of an earlier result for the same program, options and devices.
        If it still fits, it is taken without any estimate or compilation.
      unknown: The result of :func:`unknown_to_estimate`. With one, the compiler says what fits.

    Raises:
      ValueError: the step does not fit with anything that is left to the Trainer.
    """
    options = plain.task.options
    if not _is_checked(plain.task):
        return plain.noting("the memory is not checked, and the Trainer recomputes nothing")
    budget = left_beside_others(options, list(plain.mesh.devices.flat), own, say)
    if known is not None and known.least_budget <= budget.usable:
        chosen, choice = _rebuilt(plain, known), known
    else:
        chosen, choice = _searched(plain, costs, budget, say, advice, unknown)
    for line in choice.shown:
        say(line)
    of_chosen = Costs(dataclasses.replace(plain.task, loss=chosen.loss), costs.devices, "none")
    step = dataclasses.replace(chosen)  # without the cached step, which would then hold itself
    larger = LargerBatches(step, of_chosen, choice.size, budget, say, unknown)
    chosen.made.step.ask_for_micro_batches(larger)
    return chosen.noting(memory_choice=choice, headroom=budget.usable / choice.size)


def _rebuilt(plain: Candidate, choice: MemoryChoice) -> Candidate:
    if choice.pieces > 1:
        loss = in_pieces(plain.loss, choice.pieces)
        plain = dataclasses.replace(plain, loss=loss, pieces=choice.pieces)
    accumulating = _accumulating(plain, choice.accumulate)
    return recomputing(accumulating, Level(choice.fraction, choice.others)).noting(*choice.lines)


def _accumulating(plain: Candidate, count: int) -> Candidate:
    if count == plain.task.accumulate:
        return plain
    return dataclasses.replace(plain, task=plain.task.with_options(accumulate=count))


def _searched(
    plain: Candidate,
    costs: Costs,
    budget: MemoryBudget,
    say: Callable[[str], None],
    advice: str,
    unknown: str,
) -> tuple[Candidate, MemoryChoice]:
    """Chooses by the estimate where that leaves no doubt, and else by compiling."""
    options = plain.task.options
    searches = _Searches(plain, costs, budget, options.remat)
    search = searches.first
    level = search.levels[0]
    size = search.estimate(level)
    needs = f"a step needs about {search.used(size)}"
    # The estimate lacks a private step's gradient for each row.
    is_private = options.privacy is not None
    is_given = options.remat != "auto" and search.count == plain.task.accumulate
    if not unknown and is_given and (_LIKELY * size <= budget.usable or not searches.has_pieces):
        chosen = search.candidate(level, f"as remat={options.remat!r} asks, and {needs}")
        margin, shown = _LIKELY, chosen.lines[-1:] if size > budget.limit else ()
    elif not unknown and _OBVIOUS * size <= budget.usable and not is_private:
        chosen = search.candidate(level, f"because {needs}")
        margin, shown = _OBVIOUS, ()
    else:
        reasons = [f"only the compiler knows the memory of the {unknown}"] if unknown else []
        for line in reasons:
            say(line)
        search, found = searches.last(say)
        if found is None:
            error = search.does_not_fit(_all_advice(plain, costs, advice))
            if not is_given:
                raise error
            say(str(error))  # a step with the user's own choice is not refused
        level = search.levels[-1] if found is None else found
        size = search.least_size if found is None else search.peak(found)
        needs = f"and a step needs {'about ' if found is None else ''}{search.used(size)}"
        chosen = search.candidate(level, needs)
        margin, shown = 1, chosen.lines[len(plain.lines) :]
        chosen = chosen.noting(*reasons)
    if line := _on_micro_batches(chosen, plain):
        chosen, shown = chosen.noting(line), (*shown, line)
    return chosen, MemoryChoice(
        accumulate=search.count,
        fraction=level.fraction,
        others=level.others,
        pieces=chosen.pieces,
        size=float(size),
        # A last resort may exceed the budget. With the same budget, a search would end there again.
        least_budget=float(min(margin * size, budget.usable)),
        lines=chosen.lines[len(plain.lines) :],
        shown=shown,
    )


def _all_advice(plain: Candidate, costs: Costs, advice: str) -> str:
    """The end of the message that nothing fits."""
    if plain.task.options.memory is None:
        advice += ". If the devices have more memory, give it as memory="
    if plain.pipeline is not None:
        advice += ". A larger micro_batches= saves as accumulate= does, and shortens the bubble"
    return costs.why_undivided(planned_layout(plain)) + costs.pieces.advice + advice


class _Searches:
    """A search for the recomputed blocks, for each number of micro-batches that is tried."""

    def __init__(self, plain: Candidate, costs: Costs, budget: MemoryBudget, remat: Remat) -> None:
        self._plain, self._costs, self._budget, self._remat = plain, costs, budget, remat
        self._layout = planned_layout(plain)
        self._with = functools.cache(self._search)

    @functools.cached_property
    def first(self) -> RematSearch:
        """That for the number which the formulas find best, or else for the task's own."""
        return self._with(self._best_count(self._budget.usable, 0) or self._plain.task.accumulate)

    @property
    def has_pieces(self) -> bool:
        """Whether the loss has huge arrays that may be computed in pieces."""
        return any(self._in_pieces())

    def last(self, say: Callable[[str], None]) -> tuple[RematSearch, Level | None]:
        """The first search whose step fits, with its level; or else the smallest, with None."""
        failed = []
        for searches in self._worth_compiling():
            search, level = searches._compiled(say)
            if level is not None:
                return search, level
            failed.append(search)
        return min(failed, key=lambda x: x.least_size), None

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
                yield _Searches(pieces.applied_to(self._plain), costs, self._budget, self._remat)

    def _compiled(self, say: Callable[[str], None]) -> tuple[RematSearch, Level | None]:
        """Compiles steps with ever more micro-batches, until one fits or none is left."""
        search, in_margin = self.first, None
        while True:
            parts = " in pieces" if self._plain.has_pieces else ""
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
        return RematSearch(_accumulating(self._plain, count), case, self._budget, self._remat)


def _on_micro_batches(chosen: Candidate, plain: Candidate) -> str:
    """What the step's own trace says of its accumulation, if it has any."""
    if (count := chosen.task.accumulate) == 1:
        return ""
    chosen.lower()  # the step reuses this trace
    line, cut = f"the gradients of {count} micro-batches are", chosen.made.step.cut
    if cut is None:
        return f"{line} accumulated"
    if not cut.is_exact and plain.task.accumulate == 1:
        raise ValueError(
            f"Trainer: the step fits only with {count} micro-batches, which change its result, "
            f"because {cut.reason}. Use fewer samples, or accept that with accumulate={count}."
        )
    if not cut.is_exact:
        return f"{line} averaged, which is not the whole batch's result: {cut.reason}"
    whole = "each worker's whole part" if chosen.task.has_workers else "the whole batch"
    second = f"; a second forward pass is needed, because {cut.reason}" if cut.passes > 1 else ""
    return f"{line} accumulated, with the result of {whole}{second}"
