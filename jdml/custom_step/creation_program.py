"""Runs the trace of a user's ``create`` on a mesh, including its calls of ``jdml.load``.

Each load runs first, and reads into the planned shards. Programs then compute the other arrays. An
array that is loaded directly into the state passes through none, and so exists only once::

    traced:  w, b = jdml_load normal(key), zeros;  ema = copy w;  return w, b, ema
    runs:    w = read(source);  b, ema = jit(lambda w: (zeros, copy(w)))(w)     # b is skipped

A load takes the initial arrays as operands, and *skips* those that it does not replace: they keep
their initial values. With ``workers=``, the state has a worker dim.
"""

import functools
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import Jaxpr, JaxprEqn, Var
from jax.sharding import Mesh, NamedSharding

from jdml.compiler.fallback import call_with_fallback
from jdml.custom_step.loads import find_loads
from jdml.custom_step.options import CALLER
from jdml.sharding.creation import create_repeated_arrays
from jdml.sharding.mesh import WORKERS
from jdml.sharding.multihost.arrays import put_local_shards
from jdml.sharding.multihost.weights import local_autotuning_options, sync_across_hosts
from jdml.step.build.workers.region import strip_weak_type
from jdml.tracing.dataflow import collect_inputs, find_needed_equations
from jdml.tracing.interpret import Environment, get_constants, read_values, run_equations
from jdml.tracing.walk import Atom, get_shape, substitute_variables
from jdml.weights.loading.layout import shard_large_arrays


class CreationProgram:
    """Computes arrays of a state once. All processes must make the same calls.

    Args:
      jaxpr: Computes one worker's state without inputs; its loads are at the top level.
      existing: The arrays that ``create`` returns without computing them, by their variables.
      state: Each array of the state, with its sharding without the worker dim.
      mesh: The step's mesh, with jdml's standard axis names.
      num_workers: The size of the worker dim, or None for a step without workers.
      known: Arrays from a checkpoint, which need not be computed; they have the worker dim.
    """

    def __init__(
        self,
        jaxpr: Jaxpr,
        existing: Mapping[Atom, Any],
        state: Sequence[tuple[Atom, NamedSharding]],
        mesh: Mesh,
        num_workers: int | None,
        known: Mapping[Var, jax.Array],
    ) -> None:
        self._equations = list(jaxpr.eqns)
        self._constants = get_constants(jaxpr) | dict(existing)
        self._mesh = mesh
        self._num_workers = num_workers
        self._known = known
        self._loaded: dict[Var, jax.Array] = {}
        self._sharding_by_shape = {get_shape(atom): sharding for atom, sharding in state}
        self._shardings = {}
        for atom, sharding in reversed(state):
            if isinstance(atom, Var):
                self._shardings[atom] = sharding
        # A skipped operand becomes the load's result, so it gets that result's sharding.
        for equation in reversed(find_loads(self._equations)):
            for operand, result in zip(equation.invars, equation.outvars, strict=True):
                if isinstance(operand, Var):
                    self._shardings[operand] = self._choose_sharding(result)

    def run(self, results: Sequence[Atom], shardings: Sequence[NamedSharding]) -> list[jax.Array]:
        """Returns a new array for each result, with the worker dim."""
        while loads := find_loads(self._find_needed(self._equations, results)):
            skipped = self._run_load(loads[0])
            results = [skipped.get(x, x) if isinstance(x, Var) else x for x in results]

        arrays = {}
        # Two arrays of the state must not share a buffer, so only the first takes the loaded one.
        available: Environment = {} if self._num_workers else dict(self._loaded)
        for position, result in enumerate(results):
            array = available.get(result) if isinstance(result, Var) else None
            if array is not None and array.sharding == shardings[position]:
                arrays[position] = available.pop(result)
        rest = [position for position in range(len(results)) if position not in arrays]
        computed = self._compute(
            self._equations,
            [results[position] for position in rest],
            [shardings[position] for position in rest],
            worker_dim=0,
        )
        arrays.update(zip(rest, computed, strict=True))
        return [arrays[position] for position in range(len(results))]

    def _run_load(self, equation: JaxprEqn) -> dict[Var, Atom]:
        """Reads a load and removes its equation; returns result → operand for what it skips."""
        before = self._equations[: self._equations.index(equation)]
        after = self._equations[len(before) + 1 :]
        shardings = list(map(self._choose_sharding, equation.outvars))

        def compute_operands(positions: Sequence[int]) -> list[jax.Array]:
            if not positions:
                return []
            operands = [equation.invars[position] for position in positions]
            wanted = [shardings[position] for position in positions]
            return self._compute(before, operands, wanted, worker_dim=None)

        specs = [sharding.spec for sharding in shardings]
        arrays = equation.params["load"](self._mesh, specs, compute_operands)
        skipped = {}
        for position, result in enumerate(equation.outvars):
            if position in arrays:
                self._loaded[result] = put_local_shards(arrays[position], shardings[position])
            elif result not in self._known:
                skipped[result] = equation.invars[position]
        self._equations = before + [substitute_variables(later, skipped) for later in after]
        return skipped

    def _compute(
        self,
        equations: Sequence[JaxprEqn],
        results: Sequence[Atom],
        shardings: Sequence[NamedSharding],
        worker_dim: int | None,
    ) -> list[jax.Array]:
        """Compiles and runs what ``results`` need; with workers, they gain ``worker_dim``."""
        equations = self._find_needed(equations, results)
        inputs = collect_inputs(equations, results)
        function = functools.partial(_evaluate, equations, inputs, results)
        if self._num_workers:
            in_axes = [0 if variable in self._known else None for variable in inputs]
            function = jax.vmap(function, (in_axes,), worker_dim, WORKERS, self._num_workers)
        arrays = self._place(inputs)
        return call_with_fallback(  # It retries without jdml's optimizations if they fail.
            "init", self._mesh, lambda: self._create(function, arrays, shardings)
        )

    def _create(
        self,
        function: Callable[[list[jax.Array]], list[jax.Array]],
        inputs: list[jax.Array],
        shardings: Sequence[NamedSharding],
    ) -> list[jax.Array]:
        """Returns ``function(inputs)`` in shards. Equal layers share their programs."""
        options = local_autotuning_options(self._mesh)
        jaxpr = jax.make_jaxpr(function)(inputs)
        by_position = dict(enumerate(shardings))
        arrays, rest, arguments = create_repeated_arrays(jaxpr, inputs, by_position, options)
        rest_shardings = [shardings[position] for position in rest.results]
        program = jax.jit(rest.create, out_shardings=rest_shardings, compiler_options=options)
        arrays.update(zip(rest.results, jax.block_until_ready(program(arguments)), strict=True))
        return [arrays[position] for position in by_position]

    def _find_needed(
        self, equations: Sequence[JaxprEqn], results: Sequence[Atom]
    ) -> list[JaxprEqn]:
        """Returns the equations that the results need, and those with effects, such as a print."""
        effects = [equation for equation in equations if equation.effects]
        roots = [*results, *collect_inputs(effects)]
        needed = {*effects, *find_needed_equations(equations, roots, self._known)}
        return [equation for equation in equations if equation in needed]

    def _place(self, variables: Sequence[Var]) -> list[jax.Array]:
        """Returns the variables' arrays on the mesh. Constants get the values of process 0."""
        placed = self._loaded | dict(self._known)
        missing = [variable for variable in variables if variable not in placed]
        constants = sync_across_hosts(CALLER, read_values(self._constants, missing), self._mesh)
        for variable, constant in zip(missing, constants, strict=True):
            placed[variable] = put_local_shards(constant, self._choose_sharding(variable))
        return read_values(placed, variables)

    def _choose_sharding(self, variable: Var) -> NamedSharding:
        if variable in self._shardings:
            return self._shardings[variable]
        # Most other large arrays are weights that the function casts or copies.
        if get_shape(variable) in self._sharding_by_shape:
            return self._sharding_by_shape[get_shape(variable)]
        # The rest, such as layers that it stacks, must not be replicated either.
        axes = [axis for axis in self._mesh.axis_names if axis != WORKERS]
        shape = jax.ShapeDtypeStruct(get_shape(variable), jnp.float32)
        [spec] = shard_large_arrays(self._mesh, [shape], axes)
        return NamedSharding(self._mesh, spec)


def _evaluate(
    equations: Sequence[JaxprEqn],
    inputs: Sequence[Var],
    results: Sequence[Atom],
    arrays: Sequence[jax.Array],
) -> list[jax.Array]:
    # The copies keep a step that donates its state from deleting an input, or two results at once.
    values = dict(zip(inputs, map(jnp.copy, arrays), strict=True))
    return strip_weak_type(read_values(run_equations(equations, values), results))
