"""Reads and writes those parameters of equations for which JAX has no interface."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import jax
from jax.extend import core
from jax.extend.core import Jaxpr, JaxprEqn, Var

_HIGH_LEVEL = "call_hi_primitive"


def name_of(equation: JaxprEqn) -> str:
    """The name of an equation's primitive."""
    if equation.primitive.name == _HIGH_LEVEL:
        return type(equation.params["_prim"]).__name__
    return equation.primitive.name


def params_of(equation: JaxprEqn) -> Mapping[str, Any]:
    """An equation's parameters, which a high-level primitive keeps in itself."""
    if equation.primitive.name == _HIGH_LEVEL:
        return equation.params["_prim"].params
    return equation.params


def with_params(equation: JaxprEqn, **changed: Any) -> JaxprEqn:
    """A copy of the equation with other values of these parameters."""
    if equation.primitive.name != _HIGH_LEVEL:
        return equation.replace(params=equation.params | changed)
    primitive = equation.params["_prim"]
    return equation.replace(params={"_prim": type(primitive)(**(primitive.params | changed))})


def has_effects(equation: JaxprEqn) -> bool:
    """Whether an equation prints, calls back or uses a reference. A collective has no effect."""
    return any(type(effect).__name__ != "NamedAxisEffect" for effect in equation.effects)


def is_jax_softmax(call: JaxprEqn) -> bool:
    """Whether the equation is ``jax.nn.softmax`` with its custom derivative."""
    if name_of(call) != "custom_jvp_call":
        return False
    name, _, place = call.params["jvp_jaxpr_fun"].debug_info.func_src_info.partition(" at ")
    return name == "_softmax_jvp" and Path(place).is_relative_to(Path(jax.__file__).parent)


def files_of_derivative(call: JaxprEqn) -> list[str]:
    """The files that define the function and the rules of a custom derivative."""
    infos = (getattr(getattr(x, "jaxpr", x), "debug_info", None) for x in call.params.values())
    return [x.func_src_info.partition(" at ")[2].rpartition(":")[0] for x in infos if x]


def is_jaxs_own_derivative(call: JaxprEqn) -> bool:
    """Whether a custom derivative is that of a function of JAX, such as ``logsumexp``."""
    folders = {Path(x).parent for x in files_of_derivative(call)}
    source = Path(jax.__file__).parent / "_src"
    if source / "nn" in folders:  # relu's rule comes from defjvps, which hides where it was written
        folders.discard(source)
    known = {source / name for name in ("lax", "nn", "numpy", "ops", "scipy")}
    return bool(folders) and folders <= known


def constant_arguments(lowered: jax.stages.Lowered) -> Sequence[Any]:
    """The arrays that a program has closed over, if JAX passes them beside its text."""
    return lowered._lowering.const_args


def with_results(jaxpr: Jaxpr, results: list[Any]) -> Jaxpr:
    """The jaxpr with other results, to which the names of the old ones do not apply."""
    return jaxpr.replace(outvars=results, debug_info=jaxpr.debug_info.with_unknown_names())


def checkpoint_around(
    jaxpr: Jaxpr,
    inputs: list[Var],
    block: Sequence[JaxprEqn],
    outputs: list[Var],
    prevent_cse: bool,
    policy: Any = None,
) -> JaxprEqn:
    """The equation of a ``jax.checkpoint`` around some equations of the jaxpr."""
    effects = frozenset().union(*(x.effects for x in block))
    body = jaxpr.replace(
        constvars=[], invars=inputs, outvars=outputs, eqns=list(block), effects=effects
    )
    params = {"jaxpr": body, "prevent_cse": prevent_cse, "differentiated": False, "policy": policy}
    remat = core.primitives.remat_p
    return core.new_jaxpr_eqn(inputs, outputs, remat, params, effects, ctx=block[-1].ctx)


def params_of_call(call: JaxprEqn, num_added: int, kept: Sequence[int]) -> dict[str, Any]:
    """The parameters with an entry for each operand, for new operands and then the ``kept``."""
    params, defaults = call.params, {}
    if name_of(call) == "jit":
        (plain,) = traced_equations(jax.jit(jax.lax.neg), 0.0)
        defaults = {x: plain.params[x] for x in ("in_shardings", "in_layouts", "donated_invars")}
    elif name_of(call) == "remat2" and isinstance(params["prevent_cse"], tuple):
        defaults = {"prevent_cse": (False,)}
    return {key: x * num_added + tuple(params[key][i] for i in kept) for key, x in defaults.items()}


def params_of_scan(scan: JaxprEqn, num_shared: int, num_carries: int, more: int) -> dict[str, Any]:
    """The parameters that count a scan's operands, when it has ``more`` shared ones.

    They differ between JAX's versions, so they are taken from a scan of as many scalars.
    """

    def example(shared: list[Any], carries: list[Any], stacked: list[Any]) -> Any:
        def body(carries: list[Any], rows: list[Any]) -> Any:
            total = sum([*shared, *carries, *rows])
            results = [total + 1 for _ in scan.outvars]
            return results[:num_carries], results[num_carries:]

        return jax.lax.scan(body, carries, stacked, length=2)

    scalar, vector = (jax.ShapeDtypeStruct(shape, "float32") for shape in ((), (2,)))
    stacked = [vector] * (len(scan.invars) - num_shared - num_carries)
    (plain,) = traced_equations(
        example, [scalar] * (num_shared + more), [scalar] * num_carries, stacked
    )
    own = ("jaxpr", "length", "reverse", "unroll")
    return {key: value for key, value in plain.params.items() if key not in own}


def traced_equations(function: Any, *arguments: Any) -> list[JaxprEqn]:
    """The equations that JAX itself makes for a call, with every ``jit`` in its place."""
    with jax.disable_jit(False):
        return jax.make_jaxpr(function)(*arguments).eqns
