"""Creates the arrays of equal layers in shards, compiling each distinct initializer only once.

A single program for an entire state would compile a random number generator for every weight, which
takes as long as compiling the training step. ``create_repeated_arrays`` instead takes the jaxpr of
the state's constructor and first computes the random keys, without ``jit``. The other equations
then form independent components, usually one per array. Identical components share a program::

    before: jit(lambda: [normal(k, shape) for k in split(key, 32)])()
    after:  f = jit(lambda k: normal(k, shape));  [f(k) for k in split(key, 32)]

Each array is still computed by the same operations from the same key. The caller creates the
remaining arrays with one program. All arrays remain if the jaxpr has effects, an Explicit mesh is
active, or the keys cannot be computed separately.
"""

import collections
from collections.abc import Hashable, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np
from jax.extend.core import Jaxpr, JaxprEqn, Var
from jax.sharding import NamedSharding

from jdml.sharding.user_mesh.explicit import is_explicit_mesh_set
from jdml.tracing.components import find_components
from jdml.tracing.dataflow import (
    collect_inputs,
    collect_outputs,
    filter_variables,
    find_needed_equations,
)
from jdml.tracing.inlining import InlinedJaxpr, has_inlinable_body
from jdml.tracing.interpret import (
    Environment,
    get_constants,
    is_plain_call,
    read_values,
    run_equations,
)
from jdml.tracing.signature import is_prng_key, program_signature
from jdml.tracing.walk import Atom, get_dtype, get_shape

_MIN_COPIES = 4
"""An initializer that occurs fewer times is compiled with the remaining arrays."""


class Initializer(NamedTuple):
    """Equations that create some arrays, and the result for each array's name."""

    equations: list[JaxprEqn]
    results: dict[Any, Atom]

    @property
    def inputs(self) -> list[Var]:
        return collect_inputs(self.equations, self.results.values())

    def create(self, arguments: Sequence[jax.Array]) -> list[jax.Array]:
        """Returns the results in order, given the values of ``inputs``."""
        values = run_equations(self.equations, dict(zip(self.inputs, arguments, strict=True)))
        return read_values(values, self.results.values())


def create_repeated_arrays(
    jaxpr: Jaxpr,
    arguments: Sequence[jax.Array],
    shardings: Mapping[Any, NamedSharding],
    compiler_options: dict[str, Any],
) -> tuple[dict[Any, jax.Array], Initializer, list[Any]]:
    """Computes those results of a jaxpr whose initializers repeat. Every process must call this.

    Args:
      jaxpr: Creates arrays.
      arguments: Its arguments, on the mesh.
      shardings: A name and a sharding for each of its results, in their order.
      compiler_options: As for ``jax.jit``.

    Returns:
      These arrays by name, the initializer of all other results, and its arguments.
    """
    jaxpr = _inline_constructors(jaxpr)
    given = dict(zip(jaxpr.invars, arguments, strict=True))
    values = get_constants(jaxpr) | given
    whole = Initializer(jaxpr.eqns, dict(zip(shardings, jaxpr.outvars, strict=True)))
    key_equations = _find_key_equations(whole)
    keys = set(collect_outputs(key_equations))
    if jaxpr.effects or is_explicit_mesh_set() or not all(map(_is_small, keys)):
        return {}, whole, read_values(values, whole.inputs)

    groups = _group_initializers(whole, keys | given.keys(), shardings)
    if any(keys.intersection(group[0].inputs) for group in groups):
        run_equations(key_equations, values)
    arrays: dict[Any, jax.Array] = {}
    for group in groups:
        arrays |= _create_group(group, values, shardings, compiler_options)

    results = {name: result for name, result in whole.results.items() if name not in arrays}
    rest = Initializer(find_needed_equations(jaxpr.eqns, results.values(), values), results)
    return arrays, rest, read_values(values, rest.inputs)


def _inline_constructors(jaxpr: Jaxpr) -> Jaxpr:
    """Inlines the calls that create several arrays, such as ``jax.jit(module.init)``."""

    def is_constructor(equation: JaxprEqn) -> bool:
        has_several_results = len(equation.outvars) > 1
        return has_several_results and is_plain_call(equation) and has_inlinable_body(equation)

    if not any(map(is_constructor, jaxpr.eqns)):
        return jaxpr
    flat = InlinedJaxpr(jaxpr, is_constructor)
    return flat.rebuild(flat.equations)


def _find_key_equations(whole: Initializer) -> list[JaxprEqn]:
    """Returns the equations that compute the random keys which the results need."""
    live = find_needed_equations(whole.equations, whole.results.values())
    keys = [variable for variable in collect_outputs(live) if is_prng_key(variable.aval)]
    return find_needed_equations(live, keys)


def _is_small(variable: Var) -> bool:
    """Checks for a key, its bits, a counter or the workers' indices.

    A scan may return weights along with keys. Running it eagerly would create them unsharded.
    """
    if is_prng_key(variable.aval) or get_dtype(variable) == np.uint32:
        return True
    max_rank = 1 if get_dtype(variable) == np.int32 else 0
    return len(get_shape(variable)) <= max_rank


def _group_initializers(
    whole: Initializer, known: set[Var], shardings: Mapping[Any, NamedSharding]
) -> list[list[Initializer]]:
    """Returns the groups of identical initializers that read only ``known`` variables."""
    equations = find_needed_equations(whole.equations, whole.results.values(), known)
    groups: dict[Hashable, list[Initializer]] = collections.defaultdict(list)
    for component in _split_into_components(equations, whole.results):
        inputs = component.inputs
        if known.issuperset(inputs):
            program = program_signature(inputs, component.equations, component.results.values())
            groups[program, *(shardings[name] for name in component.results)].append(component)
    return [group for group in groups.values() if len(group) >= _MIN_COPIES]


def _split_into_components(
    equations: Sequence[JaxprEqn], results: Mapping[Any, Atom]
) -> list[Initializer]:
    """Returns the connected components of the equations' dataflow graph."""
    producers = {x: equation for equation in equations for x in equation.outvars}
    links = (
        (eqn, producers.get(x, eqn)) for eqn in equations for x in filter_variables(eqn.invars)
    )
    components = [Initializer(group, {}) for group in find_components(equations, links)]
    owners = {equation: component for component in components for equation in component.equations}
    for name, result in results.items():
        if isinstance(result, Var) and result in producers:
            owners[producers[result]].results[name] = result
    return components


def _create_group(
    group: Sequence[Initializer],
    values: Environment,
    shardings: Mapping[Any, NamedSharding],
    compiler_options: dict[str, Any],
) -> dict[Any, jax.Array]:
    """Compiles the first initializer, and runs it with the inputs of every member."""
    first = group[0]
    out_shardings = [shardings[name] for name in first.results]
    program = jax.jit(first.create, out_shardings=out_shardings, compiler_options=compiler_options)
    created: dict[Any, jax.Array] = {}
    for member in group:
        # Wait for each program. On CPUs, concurrent programs can occupy the threads that their
        # collectives need.
        arrays = jax.block_until_ready(program(read_values(values, member.inputs)))
        created.update(zip(member.results, arrays, strict=True))
    return created
