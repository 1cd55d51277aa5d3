"""Finds the gradients that a step discards, such as those of weights that Optax freezes.

XLA removes an unused gradient, unless it shares a compressed message or a barrier with a used one.
Such gradients must therefore be left out before the exchange between devices is built.

With ``jdml.grad``, gradients are identified by position. The Optax transformations of
``jdml.aggregate`` exchange gradients too, and tag each mean with its path by ``checkpoint_name``.
"""

import collections

from jax.extend.core import Jaxpr, Var
from jax.interpreters.partial_eval import dce_jaxpr

from jdml._internals.equations import get_checkpoint_name
from jdml.aggregate.description import EXCHANGED_PREFIX
from jdml.custom_step.equation_paths import walk_paths
from jdml.custom_step.gradient_call import TracedLoss, gradient_p
from jdml.tracing.dataflow import filter_variables
from jdml.tracing.walk import get_bodies, get_name_stack, walk_equations


def find_used_gradients(step: Jaxpr) -> dict[TracedLoss, set[int]]:
    """Returns, for any loss of the step, the positions of the gradients that affect a result."""
    live = _remove_dead_code(step)
    read = _find_read_variables(live)
    used = collections.defaultdict(set)
    for equation in walk_equations(live):
        if equation.primitive is not gradient_p:
            continue
        loss = equation.params["loss"]
        for position, gradient in enumerate(equation.outvars[: loss.num_params]):
            if gradient in read:
                used[loss].add(position)
    return used


def find_exchanged_paths(step: Jaxpr) -> frozenset[str]:
    """Returns the paths of the gradients that ``mean_gradients`` and the like exchange."""
    paths = set()
    for equation in walk_equations(step):
        name = get_checkpoint_name(equation)
        if name.startswith(EXCHANGED_PREFIX):
            paths.add(name.removeprefix(EXCHANGED_PREFIX))
    return frozenset(paths)


def find_ignored_paths(step: Jaxpr) -> frozenset[str]:
    """Returns the exchanged paths whose means affect no result, and so need not be sent."""
    # A name marks only the mean itself, so it does not show whether a derivative of it is used.
    if _differentiates_exchange(step):
        return frozenset()
    return find_exchanged_paths(step) - find_exchanged_paths(_remove_dead_code(step))


def _differentiates_exchange(step: Jaxpr) -> bool:
    for path in walk_paths(step):
        if not get_checkpoint_name(path[-1]).startswith(EXCHANGED_PREFIX):
            continue
        for equation in path:
            if equation.primitive is gradient_p or "jvp(" in get_name_stack(equation):
                return True
    return False


def _remove_dead_code(step: Jaxpr) -> Jaxpr:
    live, _ = dce_jaxpr(step.jaxpr, [True] * len(step.out_avals), instantiate=True)
    return live


def _find_read_variables(jaxpr: Jaxpr) -> set[Var]:
    """Returns the operands and the results of a jaxpr and of all its nested ones."""
    atoms = list(jaxpr.outvars)
    for equation in walk_equations(jaxpr):
        atoms += equation.invars
        for body in get_bodies(equation):
            atoms += body.jaxpr.outvars
    return set(filter_variables(atoms))
