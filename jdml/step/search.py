"""Sets up the search of ``compile_step`` for the fastest form of a step that fits in memory.

``find_fastest_step`` compiles and measures candidates from a *search space*. This module picks that
space by the class of the step's ``Roles``: a training step may save memory in other ways than an
evaluation. A *variant* is another layout of the step, and a *policy* is a set of memory savings.
"""

import functools
from typing import Any, NamedTuple

from jax.sharding import Mesh

from jdml.compiler.costs.chips.device_memory import MemoryBudget
from jdml.compiler.planning.loop.baseline import Baseline
from jdml.compiler.planning.loop.candidates import Candidate
from jdml.compiler.planning.loop.forward import ForwardSpace
from jdml.compiler.planning.loop.listed import ListedSpace
from jdml.compiler.planning.loop.run import Choice, StepSpace, find_fastest_step
from jdml.compiler.planning.loop.single import UNLIMITED, SingleStepSpace
from jdml.compiler.planning.loop.stored import StoredPlan
from jdml.compiler.planning.loop.training import TrainingSpace
from jdml.compiler.planning.planned_step import PlannedStep
from jdml.compiler.step_plan import Decision, MemoryPolicy
from jdml.step.options import CompileOptions, Variant
from jdml.step.roles import ForwardRoles, ListedRoles, Roles, TrainingRoles


class Winner(NamedTuple):
    """The chosen candidate, with its compiled step and the roles of that step."""

    choice: Choice
    step: Any
    roles: Roles


def search(first: Variant[Any], stored: StoredPlan | None, options: CompileOptions) -> Winner:
    """Returns the fastest step that fits. It tries ``stored`` before any other candidate."""
    spaces = _SearchSpaces(options)
    choice = find_fastest_step(
        spaces.make(first),
        options.log,
        {name: functools.partial(spaces.make_other, name) for name in options.variants},
        stored.remember(options.budget or UNLIMITED) if stored else None,
        options.fallback_reason or (stored.fallback_reason if stored else ""),
    )
    roles = spaces.get_variant(choice.candidate).roles
    return Winner(choice, choice.space.build(choice.candidate), roles)


class _SearchSpaces:
    """Creates the search space of each variant, and remembers the variants for the winner."""

    def __init__(self, options: CompileOptions) -> None:
        self._options = options
        self._by_name: dict[str, Variant[Any]] = {}
        self._by_new_mesh: dict[tuple[tuple[str, int], ...], Variant[Any]] = {}
        # Several variants may have the same step, which must compile only once for each policy.
        self._build = functools.cache(_apply_policy)

    def get_variant(self, candidate: Candidate) -> Variant[Any]:
        if not candidate.variant and candidate.mesh in self._by_new_mesh:
            return self._by_new_mesh[candidate.mesh]
        return self._by_name[candidate.variant]

    def make_other(self, name: str) -> StepSpace:
        return self.make(self._options.variants[name](), name)

    def make(self, variant: Variant[Any], name: str = "") -> StepSpace:
        self._by_name[name] = variant
        space = self._choose_space(variant, name)
        space.subject = variant.roles.subject
        return space

    def _choose_space(self, variant: Variant[Any], name: str) -> StepSpace:
        step, roles = variant
        given = self._options.given
        budget = self._options.budget
        mesh = roles.mesh.value
        build = functools.partial(self._build, step)
        if budget is not None and isinstance(roles, TrainingRoles):
            move_to = self._move_to if self._options.move_to and not name else None
            baseline = self._make_baseline(variant)
            return TrainingSpace(baseline, budget, move_to, name, roles.later_batch)
        if budget is not None and isinstance(roles, ForwardRoles):
            if roles.unread_bytes is not None:
                # A copy is optional, so it must not take the room of any other array.
                free_bytes = budget.usable - roles.unread_bytes
                budget = MemoryBudget(limit=free_bytes, usable=free_bytes)
            return ForwardSpace(
                build,
                mesh,
                given,
                budget,
                roles.micro_batch_counts,
                lambda policy: roles.could_use_tiles(build(policy)),
                roles.refusal,
                name,
                roles.starts_chunked,
            )
        if budget is not None and isinstance(roles, ListedRoles):
            return ListedSpace(
                build, mesh, given, step.policy, budget, roles.estimates, roles.remedy
            )
        # Without a budget or a way to save memory, the step is compiled only as it is.
        budget = budget or UNLIMITED
        return SingleStepSpace(build, mesh, given, step.policy, budget, roles.remedy, name)

    def _move_to(self, mesh: Decision[Mesh]) -> Baseline:
        """Returns the step on another mesh, as the starting point for memory savings there."""
        assert self._options.move_to is not None
        sizes = mesh.value.shape_tuple
        if sizes not in self._by_new_mesh:
            self._by_new_mesh[sizes] = self._options.move_to(mesh)
        return self._make_baseline(self._by_new_mesh[sizes])

    def _make_baseline(self, variant: Variant[Any]) -> Baseline:
        step, roles = variant
        assert isinstance(roles, TrainingRoles)
        build = functools.partial(self._build, step)
        exact_bytes = roles.state_bytes, roles.gradient_bytes
        return Baseline(build, roles.mesh.value, roles.task, roles.plan, roles.costs, exact_bytes)


def _apply_policy(step: PlannedStep, policy: MemoryPolicy) -> PlannedStep:
    return step if policy == step.policy else step.with_policy(policy)
