"""Detects mesh axes that a training step does not use.

All devices along an unused axis do the same work, which is usually a configuration mistake. An axis
is unused if it shards no argument (:func:`find_non_sharding_axes`) and no jaxpr equation refers to
it (:func:`find_unreferenced_axes`). ``make_step`` and ``jit_step`` report such axes.
"""

import difflib
from collections.abc import Iterable

import jax
from jax.extend.core import JaxprEqn
from jax.sharding import Mesh, PartitionSpec

from jdml._typing import PyTree
from jdml.sharding.mesh import SEQ
from jdml.sharding.trees.divisibility import entry_to_axes
from jdml.sharding.user_mesh.explicit import get_array_spec
from jdml.tracing.primitives import get_named_axes

_USUAL_USES = {
    SEQ: "It splits the rows of convolutions, and positions if the model calls "
    "jdml.models.attention.dot_product_attention, or if jdml.rewrite.fuse_attention has replaced "
    "its attention.",
    "stage": "It divides the layers of a pipeline, in jdml.Trainer or make_step.",
}


def find_non_sharding_axes(mesh: Mesh, used: Iterable[str], arrays: PyTree) -> tuple[str, ...]:
    """Returns the mesh axes of size > 1 that are not in ``used`` and shard none of ``arrays``."""
    taken = set(used).union(*(_get_spec_axes(get_array_spec(x)) for x in jax.tree.leaves(arrays)))
    return tuple(a for a, size in mesh.shape.items() if size > 1 and a not in taken)


def find_unreferenced_axes(axes: Iterable[str], equations: Iterable[JaxprEqn]) -> list[str]:
    """Returns the ``axes`` that no equation uses in a constraint, spec, type or collective."""
    named: set[str | None] = set()
    for equation in equations:
        params = equation.params
        # With Explicit axes the types of the results have the specs.
        types = (getattr(x.aval, "sharding", None) for x in equation.outvars)
        shardings = (params.get("sharding"), *params.get("out_shardings", ()), *types)
        constraints = (getattr(sharding, "spec", None) for sharding in shardings)
        for spec in (*constraints, *params.get("in_specs", ()), *params.get("out_specs", ())):
            if isinstance(spec, PartitionSpec):
                named |= _get_spec_axes(spec)
        named |= {*get_named_axes(equation), params.get("positions_axis")}
    return [axis for axis in axes if axis not in named]


def explain_unused_axis(mesh: Mesh, axis: str, batch_option: str) -> str:
    """Returns a message with the cost of an unused axis and the possible fixes.

    ``batch_option`` is the caller's argument that would shard the batch over the axis, as text.
    """
    size = mesh.shape[axis]
    others = {a: n for a, n in mesh.shape.items() if a != axis}
    hint = f"{_USUAL_USES[axis]} Otherwise shard" if axis in _USUAL_USES else "Shard"
    missing = sorted({"data", "fsdp", "model"} - set(mesh.shape))
    if nearest := difflib.get_close_matches(axis.lower(), missing, n=1):
        hint = f"Did you mean {nearest[0]!r}? Otherwise shard"
    return (
        f"All {size} devices along it do the same work and store the same arrays. {hint} the "
        f"batch over it ({batch_option}), or parameters (specs, rules), or build the mesh "
        f"without it: make_mesh({others or {'data': size}})."
    )


def _get_spec_axes(spec: PartitionSpec) -> set[str]:
    return {axis for entry in spec for axis in entry_to_axes(entry)}
