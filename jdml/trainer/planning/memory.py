"""Asks the memory search for a step's micro-batches, recomputed layers and pieces."""

import dataclasses
import functools
import itertools
import math
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Literal, NamedTuple

import jax

from jdml._typing import PyTree
from jdml.plan.chips.device_memory import MemoryBudget, count_other_array_bytes
from jdml.plan.compiler.program import count_device_bytes, measure_memory
from jdml.plan.layout import Layout
from jdml.plan.memory import MeasuredMemory
from jdml.plan.search.memory import MemorySearchOptions, search_memory
from jdml.plan.step_plan import MemoryPolicy, StepMemory
from jdml.plan.traced.memory_costs import TracedMemoryCosts
from jdml.plan.traced.unknown_memory import find_unknown_operation
from jdml.runtime.wording import format_bytes
from jdml.train.step.frozen import filter_trainable
from jdml.train.step.offload import HOST
from jdml.trainer.compilation.step import BuiltStep
from jdml.trainer.options import TrainerOptions
from jdml.trainer.planning.costs import TaskCosts
from jdml.trainer.planning.memory_errors import make_step_too_large_error
from jdml.trainer.task.task import Task

_NEGLIGIBLE_SHARE = 0.01
"""Other arrays are not counted if they take less than this share of a device's memory."""

_TRUSTED_SHARE = 1 / 3
"""A step fits without a check if its estimate is at most this share of the usable memory."""

_TRUSTED_SHARE_WITH_USER_REMAT = 1 / 2
"""The same share if the user has chosen the recomputation."""

_SEARCH_RULES = MemorySearchOptions(safety_factor=1.25, max_guesses=2)
"""The first guess is cautious, and each number of micro-batches takes at most three programs."""

_BASIS_BY_VERDICT: dict[str, Literal["estimate", "compiler", "too large"]] = {
    "trusted": "estimate",
    "too large": "too large",
}


def compute_available_budget(
    options: TrainerOptions,
    devices: Sequence[Any],
    trainer_arrays: PyTree,
    log: Callable[[str], None] | None = None,
) -> MemoryBudget:
    """The budget less what the devices hold beside the Trainer's ``own`` arrays.

    The limit stays, so nothing is refused for arrays that the program may yet free.
    """
    budget = options.budget(devices)
    least = _NEGLIGIBLE_SHARE * budget.usable
    others = count_other_array_bytes(devices, jax.tree.leaves(trainer_arrays), least)
    if others and log is not None:
        log(
            f"other arrays of this program take {format_bytes(others)} of the "
            f"{format_bytes(budget.usable)} on a device; the step gets the rest"
        )
    return budget._replace(usable=max(budget.usable - others, least))


def find_unestimated_operation(task: Task) -> str:
    """The name and line of an operation whose memory only the compiler knows, or ``""``."""
    if not task.checks_memory:
        return ""
    structure: Any = jax.tree.structure(task.params)
    is_trained = [x is not None for x in structure.flatten_up_to(filter_trainable(task.trained))]
    return find_unknown_operation(task.jaxpr, is_trained, task.loss_axes)


class MemoryChoice(NamedTuple):
    """The result of :func:`choose_memory`; ``on_pieces`` has a line for each huge array."""

    policy: MemoryPolicy
    memory: StepMemory
    chunk_messages: tuple[str, ...]


def choose_memory(
    baseline: BuiltStep,
    build: Callable[[MemoryPolicy], BuiltStep],
    costs: TaskCosts,
    layout: Layout,
    budget: MemoryBudget,
    log: Callable[[str], None],
    advice: str,
    must_fit: bool,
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
    task, unknown = baseline.task, find_unestimated_operation(baseline.task)
    state = jax.tree.leaves((baseline.abstract, baseline.step.frozen_shapes))
    state_bytes = count_device_bytes([x for x in state if x.sharding.memory_kind != HOST])
    known_bytes = state_bytes, count_device_bytes(baseline.abstract.params)

    @functools.cache
    def model_with(pieces: int) -> TracedMemoryCosts:
        return TracedMemoryCosts(
            costs.chunked_model(pieces), layout, budget.usable, *known_bytes, pieces
        )

    whole = model_with(1)
    default = whole.default()
    is_given = task.options.remat != "auto" and default.accumulate == task.accumulate
    share = 0 if unknown else _trusted_share(task, is_given)
    is_close = whole.estimate(default).size > share * budget.usable
    # If the user has chosen the recomputation, a measurement could only lead to pieces.
    is_settled = (
        is_given and not unknown and is_close and not any(_usable_chunk_counts(costs, layout))
    )
    rules = dataclasses.replace(_SEARCH_RULES, trusted_fraction=math.inf if is_settled else share)
    if unknown:
        log(f"only the compiler knows the memory of the {unknown}")
    say_once = functools.cache(log)

    def measure(policy: MemoryPolicy) -> MeasuredMemory:
        say_once(_describe_compilation(policy, may_recompute=len(whole.remat_levels) > 1))
        built = build(policy)
        built.check_hosts()
        return measure_memory(built.lower, built.mesh, budget.limit, built.step.placer.is_active)

    models = map(model_with, itertools.chain([1], _usable_chunk_counts(costs, layout)))
    found = search_memory(models, budget, measure, rules)
    chosen = model_with(found.policy.pieces)
    if found.verdict == "too large" and must_fit:
        error = make_step_too_large_error(costs, chosen, found, budget, advice)
        if not is_given:
            raise error
        log(str(error))  # a step with the user's own choice is not refused
    # A process whose program differs may be about to measure a step, and meets this one here.
    build(found.policy).check_hosts()

    size = found.size if math.isfinite(found.size) else chosen.estimate(found.policy).size
    needed = size / share if found.verdict == "trusted" else size
    # A last resort may exceed the budget. With the same budget, a search would end there again.
    least_budget = float(min(needed, budget.usable))
    basis = _BASIS_BY_VERDICT.get(found.verdict, "compiler")
    memory = StepMemory(float(size), basis, least_budget, chosen.case().blocks.count, unknown)
    return MemoryChoice(found.policy, memory, costs.chunk_choices.describe(found.policy.pieces))


def _usable_chunk_counts(costs: TaskCosts, layout: Layout) -> Iterator[int]:
    """The numbers of pieces that keep the result of the micro-batches which are fixed already."""
    fixed = costs.task.accumulate * layout.micro_batches
    for pieces in costs.chunk_counts():
        # Pieces of the samples themselves may cross those micro-batches.
        if costs.chunked_model(pieces).is_exact(layout, fixed) == costs.model.is_exact(
            layout, fixed
        ):
            yield pieces


def _trusted_share(task: Task, is_user_policy: bool) -> float:
    if is_user_policy:
        return _TRUSTED_SHARE_WITH_USER_REMAT
    # The estimate lacks a private step's gradient for each row.
    return _TRUSTED_SHARE if task.options.privacy is None else 0


def _describe_compilation(policy: MemoryPolicy, may_recompute: bool) -> str:
    parts = " in pieces" if policy.pieces > 1 else ""
    parts += f" with {policy.accumulate} micro-batches" if policy.accumulate > 1 else ""
    question = "what must be recomputed" if may_recompute else "whether it fits"
    return f"compiling the step{parts}, to see {question}"
