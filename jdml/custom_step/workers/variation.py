"""Tracks which values of a step may differ between workers, and why.

The step runs under ``check_vma=False``, so JAX's types do not say. Instead, each value is labeled
with the *sources* of its differences. A value without a label is equal on all workers::

    loss, grads = jdml.value_and_grad(loss_fn)(params, batch)   # {LOSS}, {GRADIENT}
    grads = jax.lax.pmean(grads, "data")                        # {}
    params = jnp.where(loss < 9, params - grads, params)        # {LOSS}
"""

import collections
import enum
import itertools
from collections.abc import Collection, Hashable, Sequence
from typing import NamedTuple

import numpy as np
from jax.extend.core import Jaxpr, JaxprEqn, Literal, Var

from jdml.communicate.wire import is_equality_claim
from jdml.custom_step.equation_paths import (
    EquationPath,
    propagate_inside,
    to_label_rule,
    walk_paths_inside,
)
from jdml.custom_step.gradient_call import gradient_p
from jdml.sharding.mesh import WORKERS
from jdml.tracing.dataflow import NO_LABELS, Labels, propagate_labels
from jdml.tracing.primitives import (
    CONTROL_FLOW,
    OpKind,
    get_named_axes,
    get_op_kind,
    get_primitive_name,
)
from jdml.tracing.signature import hashable_params
from jdml.tracing.walk import Atom, get_name_stack, get_size

_EQUALIZING_COLLECTIVES = frozenset(
    {"all_gather", "all_gather_invariant", "pbroadcast", "pmax", "pmin", "psum", "psum_invariant"}
)


class Source(enum.Enum):
    """A reason why a value differs. Each value completes "each worker's own ..." in a message.

    A ``GRADIENT_STATISTIC`` is a scalar, such as a norm, or a test for finite values. Unlike the
    ``GRADIENT`` itself, it does not show that each worker is meant to train its own weights.
    """

    LOSS = "loss"
    GRADIENT_STATISTIC = "gradient statistics"
    AUX = "auxiliary results of the loss"
    GRADIENT = "gradients"
    EXAMPLES = "examples"
    INDEX = "index"

    @property
    def labels(self) -> Labels:
        """The labels of a value that differs only for this reason."""
        return frozenset({self})


class DivergentBranch(NamedTuple):
    """A ``cond`` or ``while`` that contains a collective, although its predicate may differ."""

    path: EquationPath
    predicate: Labels


class Variation(NamedTuple):
    """What a jaxpr does to the differences between workers.

    Attributes:
      results: The labels of its results.
      divergent_branches: The branches whose collectives only some workers might run.
      exchanges_weights: Whether it sends a worker's own gradients, or weights trained on them.
    """

    results: list[Labels]
    divergent_branches: list[DivergentBranch]
    exchanges_weights: bool


def trace_variation(
    jaxpr: Jaxpr,
    arguments: Sequence[Labels],
    per_example_draws: Collection[EquationPath] = (),
    scales_losses: bool = False,
) -> Variation:
    """Propagates the labels of the arguments through one worker's jaxpr.

    With ``scales_losses``, each gradient call communicates, to agree on its loss scale.
    """
    rule = _VariationRule(per_example_draws, scales_losses)
    results = propagate_labels(jaxpr, arguments, to_label_rule(rule))
    return Variation(results, rule.divergent_branches, rule.exchanges_weights)


def get_main_source(labels: Labels) -> Source:
    """Returns the source that a message should name: the first in the order of ``Source``."""
    return next(source for source in Source if source in labels)


def is_worker_collective(equation: JaxprEqn) -> bool:
    """Checks whether an equation communicates between workers."""
    return get_op_kind(equation) is OpKind.COLLECTIVE and WORKERS in get_named_axes(equation)


class _VariationRule:
    """Labels the results of one equation, and collects the divergent branches.

    A ``path`` lists the enclosing equations, and then the equation. None selects the default rule.
    """

    def __init__(self, per_example_draws: Collection[EquationPath], scales_losses: bool) -> None:
        self._scales_losses = scales_losses
        self._per_example_draws = per_example_draws
        self.divergent_branches: list[DivergentBranch] = []
        self.exchanges_weights = False

    def __call__(self, path: EquationPath, operands: list[Labels]) -> list[Labels] | None:
        equation = path[-1]
        kind = get_op_kind(equation)
        if equation.primitive is gradient_p:
            return self._label_gradient_call(path, operands)
        if kind is OpKind.WHILE:
            return self._label_while(path, operands)
        if kind is OpKind.COND:
            return self._label_cond(path, operands)
        if kind in CONTROL_FLOW:
            return None
        if get_primitive_name(equation) == "optimization_barrier":
            return operands
        return [self._label_operation(path, NO_LABELS.union(*operands))] * len(equation.outvars)

    def _label_operation(self, path: EquationPath, inputs: Labels) -> Labels:
        equation = path[-1]
        if Source.GRADIENT in inputs and is_worker_collective(equation):
            is_in_loss = any(enclosing.primitive is gradient_p for enclosing in path)
            is_activation = is_in_loss and Source.EXAMPLES in inputs  # as in BatchNorm
            self.exchanges_weights |= not is_activation
        if path in self._per_example_draws:
            return inputs | Source.EXAMPLES.labels
        if _has_equal_results(equation):
            return NO_LABELS
        if WORKERS in get_named_axes(equation):  # such as axis_index, ppermute and all_to_all
            return inputs or Source.INDEX.labels
        if Source.EXAMPLES in inputs and _is_in_backward_pass(path):  # of a plain jax.grad
            inputs = Source.GRADIENT.labels
        if Source.GRADIENT in inputs and _is_statistic(equation):
            return (inputs - Source.GRADIENT.labels) | Source.GRADIENT_STATISTIC.labels
        return inputs

    def _label_gradient_call(self, path: EquationPath, operands: list[Labels]) -> list[Labels]:
        loss = path[-1].params["loss"]
        # The gradients differ if any intermediate value does, even if the loss ends in a pmean.
        intermediates = set(NO_LABELS.union(*operands))

        def rule(path: EquationPath, operands: list[Labels]) -> list[Labels] | None:
            intermediates.update(*operands)
            return self(path, operands)

        value, *aux = propagate_labels(loss.jaxpr, operands, to_label_rule(rule, path))
        results = [_relabel(intermediates, Source.GRADIENT)] * loss.num_params
        results.append(_relabel(value, Source.LOSS))
        return results + [_relabel(labels, Source.AUX) for labels in aux]

    def _label_cond(self, path: EquationPath, operands: list[Labels]) -> list[Labels]:
        predicate, *others = operands
        self._check_predicate(path, predicate)
        results = propagate_inside(path, [NO_LABELS, *others], self)
        if predicate:
            for position in _find_branch_dependent_results(path[-1]):
                results[position] |= predicate
        return results

    def _label_while(self, path: EquationPath, operands: list[Labels]) -> list[Labels]:
        params = path[-1].params
        carries = propagate_inside(path, operands, self)
        arguments = operands[: params["cond_nconsts"]] + carries
        (predicate,) = propagate_labels(params["cond_jaxpr"], arguments, to_label_rule(self, path))
        self._check_predicate(path, predicate)
        return carries

    def _check_predicate(self, path: EquationPath, predicate: Labels) -> None:
        if predicate and any(self._communicates(inner[-1]) for inner in walk_paths_inside(path)):
            self.divergent_branches.append(DivergentBranch(path, predicate))

    def _communicates(self, equation: JaxprEqn) -> bool:
        if equation.primitive is gradient_p:
            return self._scales_losses
        return is_worker_collective(equation)


def _find_branch_dependent_results(cond: JaxprEqn) -> list[int]:
    """Returns all results except those that every branch computes alike, such as ``count + 1``."""
    # Each distinct expression of the operands gets a number, which is the same in all branches.
    numbers: dict[Hashable, int] = collections.defaultdict(itertools.count().__next__)
    expressions: dict[Var, Hashable] = {}

    def number_of(atom: Atom) -> int:
        if isinstance(atom, Literal):
            return numbers[atom.aval, np.asarray(atom.val).tobytes()]
        return numbers[expressions.get(atom, atom)]

    results_by_branch = []
    for branch in cond.params["branches"]:
        for inner, outer in zip(branch.jaxpr.invars, cond.invars[1:], strict=True):
            expressions[inner] = number_of(outer)
        for equation in branch.eqns:
            operation = equation.primitive, *hashable_params(equation)
            operands = tuple(map(number_of, equation.invars))
            for position, result in enumerate(equation.outvars):
                expressions[result] = operation, operands, position
        results_by_branch.append(list(map(number_of, branch.jaxpr.outvars)))
    alternatives = enumerate(zip(*results_by_branch, strict=True))
    return [position for position, numbers in alternatives if len(set(numbers)) > 1]


def _relabel(labels: Collection[object], source: Source) -> Labels:
    return source.labels if labels else NO_LABELS


def _has_equal_results(equation: JaxprEqn) -> bool:
    if get_primitive_name(equation) not in _EQUALIZING_COLLECTIVES:
        return is_equality_claim(equation, WORKERS)  # jdml's own marker, from claim_equal
    groups = equation.params.get("axis_index_groups") or ()
    return is_worker_collective(equation) and len(groups) <= 1


def _is_in_backward_pass(path: EquationPath) -> bool:
    return any("transpose(" in get_name_stack(equation) for equation in path)


def _is_statistic(equation: JaxprEqn) -> bool:
    is_scalar = all(get_size(result) == 1 for result in equation.outvars)
    return is_scalar or get_primitive_name(equation) == "is_finite"
