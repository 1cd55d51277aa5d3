"""Advises a scan when a Python loop over many layers is about to compile for minutes.

XLA compiles each layer of such a loop separately, even if the layers share a ``jit`` or a
``checkpoint``. The time grows with the number of matmuls in the program.
"""

from collections.abc import Iterator, Sequence

from jax.extend.core import JaxprEqn
from jax.sharding import Mesh

from jdml.sharding.platforms import platform
from jdml.tracing.repeated_layers import find_repeated_layers
from jdml.tracing.residuals import num_matmuls
from jdml.tracing.walk import AnyJaxpr, get_bodies

_MANY_MATMULS, _MANY_MATMULS_ON_CPUS = 768, 1536
"""A step with this many unrolled matmuls, backward pass included, compiles for a minute or more.

A Llama reaches them with 29 and 57 layers.
"""
_MIN_REPEATS = 4
"""A shorter loop is more likely to repeat a whole model, whose layers are the ones to scan."""


def describe_unrolled_layers(jaxpr: AnyJaxpr, mesh: Mesh, *, is_loss: bool) -> list[str]:
    """Returns the advice for a loss or for a whole step, or nothing if it has no deep loop."""
    limit = _MANY_MATMULS_ON_CPUS if platform(mesh) == "cpu" else _MANY_MATMULS
    if is_loss:  # The backward pass will add two matmuls for each one.
        limit //= 3
    if sum(map(num_matmuls, jaxpr.eqns)) < limit:
        return []
    loops = list(_find_loops(jaxpr.eqns))
    if sum(matmuls for matmuls, _ in loops) < limit:
        return []
    _, repeats = max(loops)
    return [
        f"compiling can take minutes, because a Python loop repeats the same layers {repeats} "
        "times; to compile them once, use nnx.scan (nn.scan in Linen, otherwise jax.lax.scan)"
    ]


def _find_loops(equations: Sequence[JaxprEqn]) -> Iterator[tuple[int, int]]:
    """Yields the total matmuls and the repeats of each outermost unrolled loop."""
    others = dict(enumerate(equations))
    for loop in find_repeated_layers(equations):
        copies = [[others.pop(i) for i in copy] for copy in loop.copies]
        if loop.count >= _MIN_REPEATS:
            yield sum(num_matmuls(x) for copy in copies for x in copy), loop.count
        else:
            for copy in copies:
                yield from _find_loops(copy)
    for equation in filter(num_matmuls, others.values()):
        for body in get_bodies(equation):
            yield from _find_loops(body.jaxpr.eqns)
