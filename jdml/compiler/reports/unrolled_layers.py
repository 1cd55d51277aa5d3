"""Advises a scan when a Python loop over many layers is about to compile for minutes.

XLA compiles each layer of such a loop separately, even if the layers share a ``jit`` or a
``checkpoint``. The time grows with the number of matmuls in the program.
"""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from jax.extend.core import Jaxpr, JaxprEqn
from jax.sharding import Mesh

from jdml.compiler.analysis.repeated_layers import find_repeated_layers
from jdml.compiler.analysis.residuals import num_matmuls
from jdml.sharding.platforms import platform
from jdml.tracing.walk import get_bodies

# A step with this many unrolled matmuls, backward pass included, compiles for a minute or more.
_MANY_MATMULS = 768  # a Llama with 29 layers
_MANY_MATMULS_ON_CPUS = 1536  # a Llama with 57 layers

_MIN_REPEATS = 4
"""A shorter loop is more likely to repeat a whole model, whose layers are the ones to scan."""


class _UnrolledLoop(NamedTuple):
    total_matmuls: int
    repeats: int


def describe_unrolled_layers(jaxpr: Jaxpr, mesh: Mesh, *, is_loss: bool) -> list[str]:
    """Returns the advice for a loss or for a whole step, or nothing if it has no deep loop."""
    limit = _MANY_MATMULS_ON_CPUS if platform(mesh) == "cpu" else _MANY_MATMULS
    if is_loss:  # The backward pass will add two matmuls for each one.
        limit //= 3
    if sum(map(num_matmuls, jaxpr.eqns)) < limit:  # Small programs skip the search for loops.
        return []
    loops = list(_find_loops(jaxpr.eqns))
    if sum(loop.total_matmuls for loop in loops) < limit:
        return []
    repeats = max(loops).repeats  # of the loop with the most matmuls
    return [
        "compiling can take minutes, because a Python loop repeats a layer or a group of layers "
        f"{repeats} times; to compile it once, use nnx.scan (nn.scan in Linen, otherwise "
        "jax.lax.scan)"
    ]


def _find_loops(equations: Sequence[JaxprEqn]) -> Iterator[_UnrolledLoop]:
    """Yields the outermost unrolled loops with at least ``_MIN_REPEATS`` iterations."""
    outside_loops = dict(enumerate(equations))
    for loop in find_repeated_layers(equations):
        total_matmuls = 0
        for indices in loop.copies:
            iteration = [outside_loops.pop(index) for index in indices]
            total_matmuls += sum(map(num_matmuls, iteration))
            if loop.count < _MIN_REPEATS:
                yield from _find_loops(iteration)
        if loop.count >= _MIN_REPEATS:
            yield _UnrolledLoop(total_matmuls, loop.count)
    # A nested call, such as a jit, may contain further loops.
    for equation in outside_loops.values():
        if num_matmuls(equation) == 0:
            continue
        for body in get_bodies(equation):
            yield from _find_loops(body.jaxpr.eqns)
