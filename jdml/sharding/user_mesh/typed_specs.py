"""Detects a ``shard_map`` that may have taken its specs from types that are not the user's.

With Explicit axes, ``in_specs`` can come from the arguments' types. If such code is traced with an
argument that is replicated instead of sharded, its ``psum`` adds up copies instead of shards.
"""

from collections.abc import Set

from jax.extend.core import Jaxpr

from jdml.sharding.trees.divisibility import entry_to_axes
from jdml.sharding.user_mesh.replay import HiddenJaxpr
from jdml.tracing.primitives import get_named_axes, get_primitive_name
from jdml.tracing.walk import describe_location, walk_equations


def check_no_collective_over_copies(caller: str, jaxpr: Jaxpr, missing_axes: Set[str]) -> None:
    """Raises ``ValueError`` for a collective over one of these axes, if it shards no input."""
    if not missing_axes:
        return
    for equation in walk_equations(jaxpr):
        params = equation.params
        for param in params.values():
            if isinstance(param, HiddenJaxpr):
                check_no_collective_over_copies(caller, param.jaxpr, missing_axes)
        if get_primitive_name(equation) != "shard_map":
            continue
        copied = set(missing_axes & params["newly_manual_axes"])
        for spec in params["in_specs"]:
            copied.difference_update(*map(entry_to_axes, spec.partitions))
        if any(copied & get_named_axes(inner) for inner in walk_equations(params["jaxpr"])):
            raise ValueError(
                f"{caller}: the shard_map at {describe_location(equation)} needs arguments that "
                "its Explicit axes divide. Change the batch size."
            )
