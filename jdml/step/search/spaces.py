"""Sets up the search of ``compile_step`` for the fastest form of a step that fits in memory.

``find_fastest_step`` compiles and measures candidates from a search space, which this module makes
from a layout: a training step may save memory in other ways than an evaluation. If a step has
several losses, one supplies the estimates, and each memory policy applies to all of them.
"""

import functools
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from jax.sharding import Mesh

from jdml.compiler.costs.chips.device_memory import MemoryBudget
from jdml.compiler.drivers.forward import InexactSplitError
from jdml.compiler.planning.loop.baseline import Baseline
from jdml.compiler.planning.loop.forward import ForwardSpace
from jdml.compiler.planning.loop.run import Choice, StepSpace, find_fastest_step
from jdml.compiler.planning.loop.single import UNLIMITED, SingleStepSpace
from jdml.compiler.planning.loop.stored import StoredPlan
from jdml.compiler.planning.loop.training import TrainingSpace
from jdml.compiler.step_plan import Decision, MemoryPolicy
from jdml.runtime.warn import warn_once_per_job
from jdml.runtime.warning_categories import NoEffectWarning
from jdml.step.build.program import StepProgram
from jdml.step.layout.step_layout import StepFunction, StepLayout
from jdml.step.search.options import CompileOptions, Variant


class Winner(NamedTuple):
    """The chosen candidate, with its compiled program."""

    choice: Choice
    variant: Variant[Any]


def build_baseline[FunctionT: StepFunction](
    layout: StepLayout[FunctionT],
) -> StepProgram[FunctionT]:
    """Returns the program with only the memory savings that the user has asked for."""
    program = StepProgram(layout, layout.policy)
    if layout.forward and layout.policy.accumulate > 1:
        try:
            _ = program.traced
        except InexactSplitError as error:
            warn_once_per_job(
                f"{layout.caller}: accumulate= is unused in this call, because {error}.",
                NoEffectWarning,
            )
            return program.with_policy(layout.policy._replace(accumulate=1))
    return program


def list_variants(
    step: StepProgram[Any], options: CompileOptions
) -> dict[str, Callable[[], Variant[Any]]]:
    """Returns a function that creates each variant besides ``step`` itself, by its name."""

    def build(lay_out: Callable[[], StepLayout[Any]]) -> Variant[Any]:
        return Variant(build_baseline(lay_out()))

    variants: dict[str, Callable[[], Variant[Any]]] = {}
    if options.budget is not None:
        for index in range(1, len(step.layout.losses)):
            variants[f"estimates of loss {index + 1}"] = functools.partial(Variant, step, index)
    for name, lay_out in options.variants.items():
        variants[name] = functools.partial(build, lay_out)
    return variants


def search(
    first: Variant[Any],
    variants: Mapping[str, Callable[[], Variant[Any]]],
    stored: StoredPlan | None,
    options: CompileOptions,
) -> Winner:
    """Returns the fastest step that fits. It tries ``stored`` before any other candidate."""
    spaces = _SearchSpaces(options)

    def make_space(name: str) -> StepSpace:
        return spaces.make(variants[name](), name)

    choice = find_fastest_step(
        spaces.make(first),
        options.log,
        {name: functools.partial(make_space, name) for name in variants},
        stored.remember(options.budget or UNLIMITED) if stored else None,
        options.fallback_reason or (stored.fallback_reason if stored else ""),
    )
    step: Any = choice.space.build(choice.candidate)
    return Winner(choice, Variant(step, spaces.loss_indices[choice.candidate.variant]))


class _SearchSpaces:
    """Creates the search space of each variant."""

    def __init__(self, options: CompileOptions) -> None:
        self._options = options
        self.loss_indices: dict[str, int] = {}
        self._by_new_mesh: dict[tuple[tuple[str, int], ...], StepProgram[Any]] = {}
        # Several variants may have the same step, which must compile only once for each policy.
        self._build = functools.cache(_apply_policy)

    def make(self, variant: Variant[Any], name: str = "") -> StepSpace:
        self.loss_indices[name] = variant.loss_index
        space = self._choose_space(variant, name)
        space.subject = variant.step.layout.subject
        return space

    def _choose_space(self, variant: Variant[Any], name: str) -> StepSpace:
        step = variant.step
        layout = step.layout
        assert layout.options is not None
        budget = self._options.budget
        build = functools.partial(self._build, step)
        if budget is not None and layout.losses:
            move_to = self._move_to if self._options.move_to and not name else None
            baseline = self._make_baseline(variant)
            return TrainingSpace(baseline, budget, move_to, name, layout.later_batch)
        if budget is not None and (forward := layout.forward):
            if forward.unread_bytes is not None:
                # A copy is optional, so it must not take the room of any other array.
                free_bytes = budget.usable - forward.unread_bytes
                budget = MemoryBudget(limit=free_bytes, usable=free_bytes)
            return ForwardSpace(
                build,
                step.mesh,
                layout.options,
                budget,
                forward.micro_batch_counts if step.policy == layout.policy else [1],
                lambda policy: forward.could_use_tiles(build(policy).function),
                forward.refusal,
                name,
                forward.starts_chunked,
            )
        # Without a budget or a way to save memory, the step is compiled only as it is.
        budget = budget or UNLIMITED
        return SingleStepSpace(
            build, step.mesh, layout.options, step.policy, budget, layout.remedy, name
        )

    def _move_to(self, mesh: Decision[Mesh]) -> Baseline:
        """Returns the step on another mesh, as the starting point for memory savings there."""
        assert self._options.move_to is not None
        sizes = mesh.value.shape_tuple
        if sizes not in self._by_new_mesh:
            self._by_new_mesh[sizes] = build_baseline(self._options.move_to(mesh))
        return self._make_baseline(Variant(self._by_new_mesh[sizes]))

    def _make_baseline(self, variant: Variant[Any]) -> Baseline:
        step = variant.step
        loss = step.layout.losses[variant.loss_index]
        build = functools.partial(self._build, step)
        exact_bytes = step.layout.state_bytes, loss.count_gradient_bytes(step.mesh)
        return Baseline(build, step.mesh, loss.task, loss.plan, loss.costs, exact_bytes)


def _apply_policy(step: StepProgram[Any], policy: MemoryPolicy) -> StepProgram[Any]:
    return step if policy == step.policy else step.with_policy(policy)
