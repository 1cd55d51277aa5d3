"""Finds what each remat policy keeps and recomputes in a traced loss, independently of the mesh.

``remat_blocks`` can wrap each block in ``jax.checkpoint``. The ``remat_fraction`` of the blocks
gets one policy, and the others get a second one or no checkpoint. Besides a block's inputs, the
policy ``"full"`` keeps nothing, ``"attention"`` the results of fused attention, and ``"dots"`` also
those of matmuls.
"""

import copy
import functools
import math
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, NamedTuple

from jax.extend.core import Jaxpr, JaxprEqn, Var

from jdml.compiler.analysis.graph import DataflowGraph, MatmulOp
from jdml.compiler.analysis.remat_blocks import split_weights_and_data
from jdml.compiler.analysis.residuals import (
    Residual,
    estimate_residuals,
    find_largest_remat,
    find_pass_through_results,
)
from jdml.compiler.costs.schedule.rates import ATTENTION_SHARE, MATMUL_SHARE
from jdml.compiler.costs.traced.logits import find_logits, has_huge_result
from jdml.compiler.loss_passes.remat import (
    FractionPolicy,
    OthersPolicy,
    RematGroup,
    RematPolicy,
    choose_remat_groups,
    dots_policy,
    find_remat_groups,
)
from jdml.tracing.primitives import OpKind, get_op_kind, is_contraction
from jdml.tracing.walk import get_bodies, walk_equations

_MAX_FRACTIONS = 64  # the most remat fractions that a search tries


class GroupFlops(NamedTuple):
    """A group's matmul FLOPs on all chips.

    Attributes:
      attention: The part of ``forward`` that is in fused attention.
      cost_by_policy: The time of what each policy repeats, as FLOPs of a plain matmul.
    """

    forward: float
    attention: float
    repeated_by_full_remat: float
    repeated_by_dots: float
    cost_by_policy: dict[RematPolicy, float]


class GroupCheckpoints(NamedTuple):
    """The checkpoints in a group.

    Attributes:
      fraction_by_policy: The fraction of the group's blocks that has each policy.
      splits_scan: Whether the iterations of a scan are treated differently, which takes two scans.
    """

    group: RematGroup
    fraction_by_policy: dict[RematPolicy, float]
    splits_scan: bool

    @property
    def checkpointed_fraction(self) -> float:
        """The fraction of the group's blocks that has a checkpoint, with any policy."""
        return sum(self.fraction_by_policy.values())


class RecomputableBlocks:
    """The residuals of a loss, and the blocks that ``remat_blocks`` would recompute.

    Attributes:
      groups: The groups of blocks, in the order in which they are selected.
      num_blocks: The sum of the groups' iterations; a group outside of a scan counts once.
      residuals: The residuals that are saved if no block is recomputed.
      kept_by_group: The residuals of each group that each policy keeps. Attention's log-sum-exp is
        left out, because it has only one number for each vector of the output.
      user_remat_residuals: The residuals that the user's largest checkpoint recomputes.
      matmul_inputs: The operands of all matmuls, except for the inputs of the blocks.
      attention_flops: The forward FLOPs of the fused attention in all blocks.
      forward_cost: The time of the loss's matmuls and attention, as FLOPs of a plain matmul.
      policy, others: The remat policy of the chosen fraction of the blocks, and that of the rest.
    """

    def __init__(self, graph: DataflowGraph) -> None:
        weights = set(graph.weights)
        is_weight = [x in weights for x in graph.scope.arguments]
        self.groups = find_remat_groups(graph.jaxpr, is_weight)
        self.num_blocks = sum(group.iterations for group in self.groups)
        _, data = split_weights_and_data(graph.jaxpr, is_weight)
        by_equation = estimate_residuals(graph.jaxpr, data)
        self.residuals = [x for residuals in by_equation for x in residuals if not x.is_recomputed]
        self.residuals_by_group = _group_residuals(graph.jaxpr, self.groups, self.residuals)
        self.user_remat_residuals = find_largest_remat(by_equation)
        inputs = {x.variable for g in self.groups for block in g.blocks for x in block.inputs}
        self.matmul_inputs = {x for matmul in graph.matmuls for x in matmul.operands.values()}
        self.matmul_inputs.difference_update(map(graph.array_by_var.get, inputs))
        self.logits = find_logits(graph)
        self.kept_by_group: dict[RematGroup, dict[RematPolicy, list[Residual]]] = {}
        self.flops_by_group: dict[RematGroup, GroupFlops] = {}
        self._graph = graph
        self._matmul_by_result = {matmul.result: matmul for matmul in graph.matmuls}
        for group in self.groups:
            self._analyze_group(group)
        self.forward_cost = sum(map(_estimate_cost, graph.matmuls))
        self.attention_flops = sum(x.attention for x in self.flops_by_group.values())
        self.policy: FractionPolicy = "full"
        self.others: OthersPolicy = "none"
        self._variants: dict[tuple[str, str], RecomputableBlocks] = {("full", "none"): self}
        self._checkpoints: dict[tuple[str, str, float], list[GroupCheckpoints]] = {}

    def _analyze_group(self, group: RematGroup) -> None:
        """Records what each policy keeps and repeats in a group."""
        top_level = [equation for block in group.blocks for equation in block.equations]
        all_eqns = list(walk_equations(self._graph.jaxpr.replace(eqns=top_level)))
        # The backward pass does not need what a block only adds to its result.
        unneeded = {x for block in group.blocks for x in find_pass_through_results(block.equations)}
        remat_eqns = [x for x in all_eqns if not unneeded.issuperset(x.outvars)]
        kept_by_policy: dict[RematPolicy, set[Var]] = {
            "full": set(),
            "attention": {x for eqn in filter(_is_attention, remat_eqns) for x in eqn.outvars},
            "dots": {x for eqn in filter(_is_dot, remat_eqns) for x in eqn.outvars},
        }
        residuals = self.residuals_by_group[group]
        self.kept_by_group[group] = {}
        repeated: dict[RematPolicy, list[MatmulOp]] = {}
        for policy, kept in kept_by_policy.items():
            self.kept_by_group[group][policy] = [x for x in residuals if x.variable in kept]
            repeated[policy] = self._find_matmuls(
                x for x in remat_eqns if kept.isdisjoint(x.outvars)
            )
        self.flops_by_group[group] = GroupFlops(
            forward=_sum_flops(self._find_matmuls(all_eqns)),
            attention=_sum_flops(repeated["full"]) - _sum_flops(repeated["attention"]),
            repeated_by_full_remat=_sum_flops(repeated["full"]),
            repeated_by_dots=_sum_flops(repeated["dots"]),
            cost_by_policy={x: sum(map(_estimate_cost, repeated[x])) for x in repeated},
        )

    @functools.cached_property
    def has_huge_results(self) -> bool:
        """Whether a block has a matmul whose result may be computed in chunks."""
        blocks = (block for group in self.groups for block in group.blocks)
        top_level = [equation for block in blocks for equation in block.equations]
        equations = walk_equations(self._graph.jaxpr.replace(eqns=top_level))
        return any(has_huge_result(self._graph, x) for x in self._find_matmuls(equations))

    def _find_matmuls(self, equations: Iterable[JaxprEqn]) -> list[MatmulOp]:
        arrays = (self._graph.array_by_var.get(x) for eqn in equations for x in eqn.outvars)
        return [self._matmul_by_result[x] for x in arrays if x and x in self._matmul_by_result]

    def with_policies(self, policy: FractionPolicy, others: OthersPolicy) -> RecomputableBlocks:
        """Returns these blocks with other policies; the same object for the same arguments."""
        if (policy, others) not in self._variants:
            variant = copy.copy(self)
            variant.policy = policy
            variant.others = others
            self._variants[policy, others] = variant
        return self._variants[policy, others]

    def list_checkpoints(self, remat_fraction: float) -> Sequence[GroupCheckpoints]:
        """Returns the checkpoints of each group that has any."""
        key = self.policy, self.others, remat_fraction
        if key not in self._checkpoints:
            self._checkpoints[key] = list(self._iter_checkpoints(remat_fraction))
        return self._checkpoints[key]

    def _iter_checkpoints(self, remat_fraction: float) -> Iterator[GroupCheckpoints]:
        num_chosen_by_group = choose_remat_groups(self.groups, remat_fraction)
        for group in num_chosen_by_group if self.others == "none" else self.groups:
            chosen_fraction = num_chosen_by_group.get(group, 0) / group.iterations
            by_policy: dict[RematPolicy, float] = {self.policy: chosen_fraction}
            if self.others != "none":
                by_policy[self.others] = by_policy.get(self.others, 0) + 1 - chosen_fraction
            yield GroupCheckpoints(group, by_policy, splits_scan=0 < chosen_fraction < 1)

    @property
    def remat_fractions(self) -> list[float]:
        """The fractions that a search tries, from 0 to 1; only 0 without blocks."""
        total, num_steps = self.num_blocks, min(self.num_blocks, _MAX_FRACTIONS)
        return [0.0, *(math.ceil(total * (i + 1) / num_steps) / total for i in range(num_steps))]

    def count_recomputed_flops(self, remat_fraction: float) -> float:
        """Returns an upper bound for the recomputed FLOPs on all chips.

        Except under ``"dots"`` it counts whole blocks, including kept attention and the last
        matmuls, which do not run again. ``StepCosts`` subtracts those.
        """
        total_flops = 0.0
        for group, fraction_by_policy, _ in self.list_checkpoints(remat_fraction):
            flops = self.flops_by_group[group]
            for policy, fraction in fraction_by_policy.items():
                repeated = flops.repeated_by_dots if policy == "dots" else flops.forward
                total_flops += fraction * repeated
        return total_flops

    def count_kept_attention_flops(self, remat_fraction: float) -> float:
        """Returns the part of :meth:`count_recomputed_flops` that ``"attention"`` saves."""
        if "attention" not in (self.policy, self.others):
            return 0.0
        return sum(
            fraction_by_policy["attention"] * self.flops_by_group[group].attention
            for group, fraction_by_policy, _ in self.list_checkpoints(remat_fraction)
        )


def _sum_flops(matmuls: Iterable[MatmulOp]) -> float:
    return sum(matmul.flops for matmul in matmuls)


def _estimate_cost(matmul: MatmulOp) -> float:
    """Returns the FLOPs of a plain matmul that takes as long as this one."""
    if matmul.visible_share is None:
        return matmul.flops
    # Attention has two matmuls, skips the scores outside its band, and has slower kernels.
    return 2 * matmul.visible_share * matmul.flops * MATMUL_SHARE / ATTENTION_SHARE


def _is_dot(equation: JaxprEqn) -> bool:
    """Checks whether the policy ``"dots"`` saves the equation's results."""
    if is_contraction(equation):
        operands = (x.aval for x in equation.invars)
        return dots_policy(equation.primitive, *operands, **equation.params)
    return _is_attention(equation)


def _is_attention(equation: JaxprEqn) -> bool:
    """Checks for the kernel of fused attention, or for the custom derivative around it."""
    inner = (x for body in get_bodies(equation) for x in body.jaxpr.eqns)
    return any(get_op_kind(x) is OpKind.KERNEL for x in (equation, *inner))


def _group_residuals(
    jaxpr: Jaxpr, groups: Sequence[RematGroup], residuals: Iterable[Residual]
) -> dict[RematGroup, list[Residual]]:
    """Assigns each residual to at most one group, so that no saving is counted twice."""
    # The key is an equation with all enclosing calls, because several calls may share a body.
    owners = {}
    for group in groups:
        for block in group.blocks:
            inner, enclosing = jaxpr, list[Any]()
            for step in block.path:
                enclosing.insert(0, inner.eqns[step.equation_index])
                inner = get_bodies(enclosing[0])[step.body_index].jaxpr
            owners.update({(x, *enclosing): group for x in block.equations})
    by_group: dict[RematGroup, list[Residual]] = {group: [] for group in groups}
    for x in residuals:
        # The innermost enclosing equation that belongs to a block decides the group.
        call_paths = (x.calls[depth:] for depth in range(len(x.calls)))
        if owner := next(filter(None, map(owners.get, call_paths)), None):
            by_group[owner].append(x)
    return by_group
