"""Reports a model that runs entirely inside a custom derivative, which no loss pass enters."""

from collections.abc import Iterable

from jax.extend.core import Jaxpr, JaxprEqn

from jdml._checks import quoted
from jdml.tracing.primitives import is_contraction
from jdml.tracing.trace_cache import has_user_derivative
from jdml.tracing.walk import get_bodies, walk_equations


def describe_hidden_layers(loss: Jaxpr) -> list[str]:
    """Returns a message if the loss has several matmuls, and all are inside custom derivatives."""
    if _count_contractions(walk_equations(loss, skip=has_user_derivative)):
        return []
    names = set()
    for call in filter(has_user_derivative, walk_equations(loss)):
        body = get_bodies(call)[0].jaxpr
        if _count_contractions(walk_equations(body)) > 1:
            names.add(body.debug_info.func_name)
    if not names:
        return []
    return [
        f"all layers are inside {quoted(sorted(names), 2)}, which has a custom derivative, so "
        "they get no fused attention, rematerialization or precision=; for these, call the model "
        "outside of it, and pass its outputs in"
    ]


def _count_contractions(equations: Iterable[JaxprEqn]) -> int:
    return sum(map(is_contraction, equations))
