"""Runs a model's traced function in parts, so that equal layers share their compiled programs.

One program for the whole model would compile a random generator for each weight, which takes as
long as compiling the step. Here the keys are computed first, without ``jit``. The other equations
then fall into parts that exchange nothing, usually one for each weight.
"""

import collections
from collections.abc import Hashable, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np
from jax.extend.core import ClosedJaxpr, JaxprEqn, Literal, Var
from jax.sharding import Mesh, PartitionSpec

from jdml.sharding import init
from jdml.sharding.explicit import is_explicit_mesh_set
from jdml.sharding.host_weights import local_autotuning_options, sync_across_hosts
from jdml.sharding.place import shardings
from jdml.tracing.components import find_components
from jdml.tracing.dataflow import collect_inputs, filter_variables, find_needed_equations
from jdml.tracing.interpret import Environment, get_constants, read_values, run_equations
from jdml.tracing.signature import is_prng_key, program_signature
from jdml.tracing.walk import Atom, get_dtype, get_shape, open_jaxpr

_MIN_COPIES = 4
"""A part with fewer copies is compiled with the rest of the model."""


class _Initializer(NamedTuple):
    """Equations, and the variable of each array that they create, by its path."""

    equations: list[JaxprEqn]
    results: dict[str, Atom]

    @property
    def inputs(self) -> list[Var]:
        return collect_inputs(self.equations, self.results.values())

    def create(self, arguments: Sequence[jax.Array]) -> list[jax.Array]:
        values = run_equations(self.equations, dict(zip(self.inputs, arguments, strict=True)))
        return read_values(values, self.results.values())


def create_arrays(
    jaxpr: ClosedJaxpr,
    mesh: Mesh,
    specs: Mapping[str, PartitionSpec],
    compiler_options: dict[str, Any] | None,
) -> dict[str, jax.Array]:
    """The results of a jaxpr without arguments; ``specs`` has their paths, in their order."""
    results = dict(zip(specs, open_jaxpr(jaxpr).outvars, strict=True))
    values, rest, made = get_constants(jaxpr), _Initializer(jaxpr.eqns, results), {}
    of_keys, groups = _find_repeated_initializers(rest, specs)
    if groups and not jaxpr.effects and not is_explicit_mesh_set():
        run_equations(of_keys, values)
        options = local_autotuning_options(mesh) | (compiler_options or {})
        made = _create_repeated(groups, values, mesh, specs, options)
        results = {path: x for path, x in results.items() if path not in made}
        rest = _Initializer(
            find_needed_equations(jaxpr.eqns, results.values(), known=values), results
        )

    def create(arguments: list[jax.Array]) -> dict[str, jax.Array]:
        return dict(zip(results, rest.create(arguments), strict=True))

    if results:
        own_specs, inputs = {x: specs[x] for x in results}, read_values(values, rest.inputs)
        made |= init(create, mesh, own_specs, inputs, compiler_options=compiler_options)
    return made


def _find_repeated_initializers(
    model: _Initializer, specs: Mapping[str, PartitionSpec]
) -> tuple[list[JaxprEqn], list[list[_Initializer]]]:
    """The equations that compute keys, and the groups of equal parts that draw numbers."""
    live = find_needed_equations(model.equations, model.results.values())
    keys = {x for one in live for x in one.outvars if is_prng_key(x.aval)}
    of_keys = find_needed_equations(live, keys)
    known = {x for equation in of_keys for x in equation.outvars}
    # A jitted call or a scan may return weights with its keys, and those must be created in shards.
    if not all(is_prng_key(x.aval) or get_dtype(x) == np.uint32 or not get_shape(x) for x in known):
        return [], []
    groups: dict[Hashable, list[_Initializer]] = collections.defaultdict(list)
    for part in _split_into_components(
        find_needed_equations(live, model.results.values(), known), model.results
    ):
        if part.inputs and known.issuperset(part.inputs):
            program = program_signature(part.inputs, part.equations, part.results.values())
            groups[program, *(specs[path] for path in part.results)].append(part)
    return of_keys, [group for group in groups.values() if len(group) >= _MIN_COPIES]


def _split_into_components(
    equations: Sequence[JaxprEqn], results: Mapping[str, Atom]
) -> list[_Initializer]:
    """The connected components of the equations' data flow."""
    makers = {x: equation for equation in equations for x in equation.outvars}
    links = ((one, makers.get(x, one)) for one in equations for x in filter_variables(one.invars))
    parts = [_Initializer(group, {}) for group in find_components(equations, links)]
    owners = {equation: part for part in parts for equation in part.equations}
    for path, x in results.items():
        if not isinstance(x, Literal) and x in makers:
            owners[makers[x]].results[path] = x
    return parts


def _create_repeated(
    groups: Sequence[Sequence[_Initializer]],
    values: Environment,
    mesh: Mesh,
    specs: Mapping[str, PartitionSpec],
    compiler_options: dict[str, Any] | None,
) -> dict[str, jax.Array]:
    """Compiles the first part of each group, and runs it with the keys of each."""
    made: dict[str, jax.Array] = {}
    for group in groups:
        placed = shardings([specs[path] for path in group[0].results], mesh)
        program = jax.jit(group[0].create, out_shardings=placed, compiler_options=compiler_options)
        for part in group:
            # On CPUs, programs that run at once can take the threads that their collectives need.
            arrays = jax.block_until_ready(program(read_values(values, part.inputs)))
            made.update(zip(part.results, arrays, strict=True))
    return sync_across_hosts("Trainer", made, mesh)
