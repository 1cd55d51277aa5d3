"""Warns of a mesh axis over which a step shards nothing.

All devices along such an axis do the same work, which is usually a mistake. An axis is in use if it
shards the batch or an array of the step, or if the traced code names it: in a sharding constraint,
in a spec of a ``shard_map``, or in a collective.
"""

import difflib
from collections.abc import Callable, Iterable

import jax
from jax.extend.core import JaxprEqn
from jax.sharding import Mesh, PartitionSpec

from jdml._typing import PyTree
from jdml.runtime.warn import warn_once_per_job
from jdml.runtime.warning_categories import PerformanceWarning
from jdml.sharding.mesh import SEQ
from jdml.sharding.rules import list_spec_axes
from jdml.sharding.user_mesh.explicit import get_array_spec
from jdml.sharding.user_mesh.roles import UserMesh
from jdml.tracing.primitives import get_named_axes

_USUAL_USES = {
    SEQ: "It splits a dim of each example, which must have a position for each device.",
    "stage": "It divides the layers of a pipeline, in jdml.jit, jdml.Trainer or make_step.",
}


def warn_of_unused_axes(
    caller: str,
    user: UserMesh,
    batch_axes: Iterable[str],
    shardings: PyTree,
    list_equations: Callable[[], Iterable[JaxprEqn]],
    format_batch_option: Callable[[str], str] | None = None,
) -> None:
    """Warns of each unused axis of several devices.

    Args:
      caller: The name that prefixes the message.
      user: The step's mesh, both with the user's axis names, for the message, and with jdml's
        (``planner_mesh``). The other arguments use jdml's.
      batch_axes: The axes that shard the batch.
      shardings: The step's arrays, or their specs.
      list_equations: Traces the step. It is called only if an axis shards none of these.
      format_batch_option: For ``make_step`` and ``jit_step``, whose layout the user gives, returns
        the argument that would shard the batch over an axis too.
    """
    mesh = user.planner_mesh
    used = set(batch_axes)
    for leaf in jax.tree.leaves(shardings):
        spec = leaf if isinstance(leaf, PartitionSpec) else get_array_spec(leaf)
        used.update(list_spec_axes(spec))
    candidates = [axis for axis, size in mesh.shape.items() if size > 1 and axis not in used]
    if not candidates:
        return
    for axis in _find_unreferenced_axes(candidates, list_equations()):
        name = user.user_names[axis]
        if format_batch_option is not None:
            advice = _advise_manual_step(mesh, axis, format_batch_option(axis))
        elif name in user.axes_without_role:
            advice = f"Give it a role, as in axis_roles={{{name!r}: 'fsdp'}}."
        else:
            advice = "Give them to 'data' or 'fsdp'."
        size = mesh.shape[axis]
        warn_once_per_job(
            f"{caller}: nothing is sharded over mesh axis {name!r} of size {size}. All {size} "
            f"devices along it do the same work and store the same arrays. {advice}",
            PerformanceWarning,
        )


def _find_unreferenced_axes(axes: Iterable[str], equations: Iterable[JaxprEqn]) -> list[str]:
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
                named.update(list_spec_axes(spec))
        named |= {*get_named_axes(equation), params.get("positions_axis")}
    return [axis for axis in axes if axis not in named]


def _advise_manual_step(mesh: Mesh, axis: str, batch_option: str) -> str:
    size = mesh.shape[axis]
    others = {a: n for a, n in mesh.shape.items() if a != axis}
    hint = f"{_USUAL_USES[axis]} Otherwise shard" if axis in _USUAL_USES else "Shard"
    missing = sorted({"data", "fsdp", "model"} - set(mesh.shape))
    if nearest := difflib.get_close_matches(axis.lower(), missing, n=1):
        hint = f"Did you mean {nearest[0]!r}? Otherwise shard"
    return (
        f"{hint} the batch over it ({batch_option}), or parameters (specs, rules), or build the "
        f"mesh without it: make_mesh({others or {'data': size}})."
    )
