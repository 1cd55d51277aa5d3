"""What ``consensus_admm`` reads from the trace of its inner optimizer."""

from collections.abc import Callable
from typing import Any

import jax
from jax.extend.core import Jaxpr

from jdml._typing import PyTree
from jdml.tracing.dataflow import NO_LABELS, propagate_labels
from jdml.tracing.primitives import OpKind, get_op_kind
from jdml.tracing.walk import walk_equations

_CHEAP_KINDS = frozenset(
    {
        OpKind.ELEMENTWISE,
        OpKind.ANNOTATION,
        OpKind.SOURCE,
        OpKind.REARRANGE,
        OpKind.GATHER,
        OpKind.REDUCTION,
        OpKind.CALL,
    }
)


def is_memory_bound(jaxpr: Jaxpr) -> bool:
    """Checks whether an optimizer only passes over its arrays, as SGD, Adam and clipping do.

    Such an optimizer may be compiled into both branches of a conditional. Others would gain little
    from that: matmuls and loops take long to compile twice, and jdml's passes expect collectives
    that run in every step outside of a branch.
    """
    return all(get_op_kind(x) in _CHEAP_KINDS for x in walk_equations(jaxpr))


def find_frozen(
    update: Callable[[PyTree, Any, PyTree], tuple[PyTree, Any]],
    gradients: PyTree,
    state: Any,
    params: PyTree,
) -> PyTree:
    """Returns a tree with True for each parameter that an optimizer does not train.

    The update of such a parameter depends on no gradient and no parameter, neither directly nor
    through the optimizer's state, as after ``optax.freeze`` or ``optax.set_to_zero``.
    """
    jaxpr, (updates, _) = jax.make_jaxpr(update, return_shape=True)(gradients, state, params)
    leaves, structure = jax.tree.flatten(updates)
    on_gradients, on_params = (
        [frozenset({"trained"})] * len(jax.tree.leaves(x)) for x in (gradients, params)
    )
    on_state = [NO_LABELS] * len(jax.tree.leaves(state))
    while True:  # A gradient may take several steps to pass through the state.
        labels = propagate_labels(jaxpr, [*on_gradients, *on_state, *on_params])
        on_updates, on_new_state = labels[: len(leaves)], labels[len(leaves) :]
        grown = [old | new for old, new in zip(on_state, on_new_state, strict=True)]
        if grown == on_state:
            return jax.tree.unflatten(structure, [not x for x in on_updates])
        on_state = grown
