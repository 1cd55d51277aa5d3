"""Asks the memory search for a step's micro-batches, recomputed layers and pieces."""

import dataclasses
import functools
import itertools
import math
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Literal, NamedTuple

import jax

from jdml._typing import PyTree
from jdml.plan.chips.device_memory import MemoryBudget, held_by_others
from jdml.plan.compiler.program import held_bytes, measure_memory
from jdml.plan.layout import Layout
from jdml.plan.memory import MeasuredMemory
from jdml.plan.search.memory import MemorySearchRules, search_memory
from jdml.plan.step_plan import MemoryPolicy, StepMemory
from jdml.plan.traced.memory_costs import TracedMemoryCosts
from jdml.plan.traced.unknown import unknown_operation
from jdml.runtime.wording import format_bytes
from jdml.train.step.frozen import trainable
from jdml.train.step.offload import HOST
from jdml.trainer.build.step import BuiltStep
from jdml.trainer.choose.costs import TaskCosts
from jdml.trainer.choose.does_not_fit import step_does_not_fit
from jdml.trainer.options import TrainerOptions
from jdml.trainer.task.task import Task

_NEGLIGIBLE = 0.01
"""Other arrays are not counted if they take less than this share of a device's memory."""

_TRUSTED = 1 / 3
"""A step fits without a check if its estimate is at most this share of the usable memory."""

_TRUSTED_IF_GIVEN = 1 / 2
"""The same share if the user has chosen the recomputation."""

_RULES = MemorySearchRules(caution=1.25, most_guesses=2)
"""The first guess is cautious, and each number of micro-batches takes at most three programs."""

_BASES: dict[str, Literal["estimate", "compiler", "too large"]] = {
    "trusted": "estimate",
    "too large": "too large",
}


def left_beside_others(
    options: TrainerOptions,
    devices: Sequence[Any],
    own: PyTree,
    say: Callable[[str], None] | None = None,
) -> MemoryBudget:
    """The budget less what the devices hold beside the Trainer's ``own`` arrays.

    The limit stays, so nothing is refused for arrays that the program may yet free.
    """
    budget = options.budget(devices)
    least = _NEGLIGIBLE * budget.usable
    others = held_by_others(devices, jax.tree.leaves(own), least)
    if others and say is not None:
        say(
            f"other arrays of this program take {format_bytes(others)} of the "
            f"{format_bytes(budget.usable)} on a device; the step gets the rest"
        )
    return budget._replace(usable=max(budget.usable - others, least))


def unknown_to_estimate(task: Task) -> str:
    """The name and line of an operation whose memory only the compiler knows, or ``""``."""
    if not task.checks_memory:
        return ""
    structure: Any = jax.tree.structure(task.params)
    is_trained = [x is not None for x in structure.flatten_up_to(trainable(task.trained))]
    return unknown_operation(task.jaxpr, is_trained, task.axes_of_loss)


class MemoryChoice(NamedTuple):
    """The result of :func:`choose_memory`; ``on_pieces`` has a line for each huge array."""

    policy: MemoryPolicy
    memory: StepMemory
    on_pieces: tuple[str, ...]


def choose_memory(
    first: BuiltStep,
    build: Callable[[MemoryPolicy], BuiltStep],
    costs: TaskCosts,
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
    task, unknown = first.task, unknown_to_estimate(first.task)
    state = jax.tree.leaves((first.abstract, first.step.frozen_shapes))
    state_bytes = held_bytes([x for x in state if x.sharding.memory_kind != HOST])
    known_bytes = state_bytes, held_bytes(first.abstract.params)

    @functools.cache
    def model_with(pieces: int) -> TracedMemoryCosts:
        return TracedMemoryCosts(
            costs.model_in(pieces), layout, budget.usable, *known_bytes, pieces
        )

    whole = model_with(1)
    default = whole.default()
    is_given = task.options.remat != "auto" and default.accumulate == task.accumulate
    share = 0 if unknown else _trusted_share(task, is_given)
    is_close = whole.estimate(default).size > share * budget.usable
    # If the user has chosen the recomputation, a measurement could only lead to pieces.
    is_settled = is_given and not unknown and is_close and not any(_piece_counts(costs, layout))
    rules = dataclasses.replace(_RULES, trusted_share=math.inf if is_settled else share)
    if unknown:
        say(f"only the compiler knows the memory of the {unknown}")
    say_once = functools.cache(say)

    def measure(policy: MemoryPolicy) -> MeasuredMemory:
        say_once(_on_compiling(policy, may_recompute=len(whole.levels) > 1))
        built = build(policy)
        built.check_hosts()
        return measure_memory(built.lower, built.mesh, budget.limit, built.step.placer.is_active)

    models = map(model_with, itertools.chain([1], _piece_counts(costs, layout)))
    found = search_memory(models, budget, measure, rules)
    chosen = model_with(found.policy.pieces)
    if found.verdict == "too large" and may_refuse:
        error = step_does_not_fit(costs, chosen, found, budget, advice)
        if not is_given:
            raise error
        say(str(error))  # a step with the user's own choice is not refused
    # A process whose program differs may be about to measure a step, and meets this one here.
    build(found.policy).check_hosts()

    size = found.size if math.isfinite(found.size) else chosen.estimate(found.policy).size
    needed = size / share if found.verdict == "trusted" else size
    # A last resort may exceed the budget. With the same budget, a search would end there again.
    least_budget = float(min(needed, budget.usable))
    basis = _BASES.get(found.verdict, "compiler")
    memory = StepMemory(float(size), basis, least_budget, chosen.case().blocks.count, unknown)
    return MemoryChoice(found.policy, memory, costs.pieces.lines(found.policy.pieces))


def _piece_counts(costs: TaskCosts, layout: Layout) -> Iterator[int]:
    """The numbers of pieces that keep the result of the micro-batches which are fixed already."""
    fixed = costs.task.accumulate * layout.micro_batches
    for pieces in costs.piece_counts():
        # Pieces of the samples themselves may cross those micro-batches.
        if costs.model_in(pieces).is_exact(layout, fixed) == costs.model.is_exact(layout, fixed):
            yield pieces


def _trusted_share(task: Task, is_given: bool) -> float:
    if is_given:
        return _TRUSTED_IF_GIVEN
    # The estimate lacks a private step's gradient for each row.
    return _TRUSTED if task.options.privacy is None else 0


def _on_compiling(policy: MemoryPolicy, may_recompute: bool) -> str:
    parts = " in pieces" if policy.pieces > 1 else ""
    parts += f" with {policy.accumulate} micro-batches" if policy.accumulate > 1 else ""
    question = "what must be recomputed" if may_recompute else "whether it fits"
    return f"compiling the step{parts}, to see {question}"
