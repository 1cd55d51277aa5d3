"""Finds the layouts that a function gives the arrays that it creates, such as a model's weights."""

from typing import Any

from jax.extend.core import Jaxpr
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

from jdml.sharding.trees.divisibility import fit_spec
from jdml.sharding.user_mesh.roles import rename_spec
from jdml.sharding.user_mesh.tracer import UserMeshTracer
from jdml.tracing.interpret import interpret
from jdml.tracing.primitives import get_primitive_name
from jdml.tracing.walk import get_shape


def read_created_specs(tracer: UserMeshTracer, jaxpr: Jaxpr) -> dict[int, P]:
    """Returns result index → spec on the user's mesh, for the jaxpr of the tracer's last call.

    A spec comes from an Explicit type, or from a constraint, ``device_put`` or ``jit`` at the end.
    """
    user = tracer.user
    if user is None:
        return {}
    specs = dict(tracer.result_specs)
    for index, sharding in enumerate(_find_shardings(jaxpr, [])):
        if not isinstance(sharding, NamedSharding):
            continue
        if sharding.mesh.shape == user.planner_mesh.shape and P.UNCONSTRAINED not in sharding.spec:
            shape = get_shape(jaxpr.outvars[index])
            spec = rename_spec(sharding.spec, user.user_names)
            specs[index] = fit_spec("a created array", shape, spec, user.mesh, "replicate")
    return specs


def _find_shardings(jaxpr: Jaxpr, arguments: list[Any]) -> list[Any]:
    def rule(equation: Any, operands: list[Any]) -> list[Any]:
        params = equation.params
        match get_primitive_name(equation):
            case "sharding_constraint":
                return [params["sharding"]]
            case "device_put":
                return list(params["devices"])
            case "convert_element_type" | "copy" | "jdml_load":
                return operands
            case "jit":
                shardings = _find_shardings(params["jaxpr"], operands)
                for index, given in enumerate(params["out_shardings"]):
                    if isinstance(given, NamedSharding):
                        shardings[index] = given
                return shardings
        return [None] * len(equation.outvars)

    return interpret(jaxpr, arguments, rule, lambda _: None)
