"""The reference of ``step.verify``: the user's function as it was traced, with ``jax.grad``.

It gets none of the passes, and loses the user's own sharding constraints. With workers, it runs
in a plain ``shard_map``, as under ``pmap``, and each worker has whole weights. The workers' random
numbers and the methods' wires define the algorithm, so these are the same as in the step.
"""

import functools
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import ClosedJaxpr, JaxprEqn
from jax.sharding import NamedSharding, make_single_device_sharding
from jax.sharding import PartitionSpec as P

from jdml.custom_step.equation_paths import walk_paths
from jdml.custom_step.gradient_call import (
    FlatFunction,
    TracedLoss,
    find_gradient_calls,
    replace_gradient_calls,
)
from jdml.custom_step.verify.tapped_program import TappedProgram
from jdml.custom_step.verify.taps import Taps, evaluate_with_taps, mark, select
from jdml.custom_step.workers.draws import with_independent_draws
from jdml.custom_step.workers.method_wires import connect_methods
from jdml.sharding.host_arrays import put_local_shards
from jdml.sharding.samples import sample_spec
from jdml.train.step.assembly import WORKERS
from jdml.verification.constraints import is_constraint, without_constraints

Computed = tuple[dict[int, Any], Taps]
"""The results of a step by their index, and its taps."""


class Reference:
    """The user's function, for the shapes of a program.

    Attributes:
      name: Where it runs, for the report.
      jitted: Maps ``(placed leaves, replacements of taps)`` to what it has ``Computed``.
    """

    def __init__(self, program: TappedProgram) -> None:
        self._program = program
        self._analysis = program.signature.layout.analysis
        self._workers = program.signature.workers
        self.name = "one device"
        if self._workers and program.mesh.shape[WORKERS] > 1:
            self.name = f"{program.mesh.shape[WORKERS]} workers of one device each"
        results = {i: self._get_sharding(dim) for i, dim in self._result_dims.items()}
        self.jitted = jax.jit(self._compute, out_shardings=(results, self._get_sharding(0)))

    def place_leaves(self, leaves: list[Any]) -> list[Any]:
        """Puts the step's arguments, or their types, on the reference's devices."""
        dims = self._workers.mapped_dims if self._workers else [None] * len(leaves)
        return list(map(self._place, leaves, dims))

    def place_results(self, results: dict[int, Any]) -> dict[int, Any]:
        """Does so for the step's results."""
        return {index: self._place(results[index], dim) for index, dim in self._result_dims.items()}

    def place_taps(self, taps: Taps) -> Taps:
        """Does so for the step's taps."""
        return {tap: self._place(array, 0) for tap, array in taps.items()}

    def _place(self, array: Any, worker_dim: int | None) -> Any:
        # Simulated devices can deadlock if several programs with collectives are queued.
        return jax.block_until_ready(put_local_shards(array, self._get_sharding(worker_dim)))

    def _get_sharding(self, worker_dim: int | None) -> Any:
        mesh = self._program.mesh
        if self._workers:
            return NamedSharding(mesh, sample_spec(worker_dim, WORKERS))
        if self._needs_mesh:  # Every device repeats the same work.
            return NamedSharding(mesh, P())
        return make_single_device_sharding(mesh.devices.flat[0])

    @functools.cached_property
    def _needs_mesh(self) -> bool:
        """Whether all processes must take part, or the user's code refers to the devices."""
        jaxpr = self._analysis.trace.jaxpr
        if self._program.mesh.is_multi_process or any(map(_is_on_mesh, jaxpr.consts)):
            return True
        return any(_names_devices(path[-1]) for path in walk_paths(jaxpr))

    @functools.cached_property
    def _result_dims(self) -> dict[int, int | None]:
        """The worker dim of each result that the program returns, if there are workers."""
        shared = self._workers.shared_results if self._workers else ()
        return {i: None if i in shared else 0 for i in self._program.signature.result_shardings}

    def _compute(self, leaves: list[Any], replacements: Taps) -> Computed:
        workers = self._workers
        if workers is None:
            return self._evaluate(self._analysis.trace.jaxpr, leaves, replacements)

        def on_worker(leaves: list[Any], replacements: Taps) -> Computed:
            leaves = [leaf[0] if i in workers.stacked else leaf for i, leaf in enumerate(leaves)]
            with connect_methods(workers, leaves):
                jaxpr = self._program.trace_step(leaves)
            jaxpr = with_independent_draws(jaxpr, self._analysis)
            replacements = {tap: array[0] for tap, array in replacements.items()}
            results, taps = self._evaluate(jaxpr, leaves, replacements)
            for index in sorted(results.keys() - workers.shared_results):
                results[index] = results[index][None]
            return results, {tap: array[None] for tap, array in taps.items()}

        result_specs = {i: sample_spec(dim, WORKERS) for i, dim in self._result_dims.items()}
        return jax.shard_map(
            on_worker,
            mesh=self._program.mesh,
            in_specs=([sample_spec(dim, WORKERS) for dim in workers.mapped_dims], P(WORKERS)),
            out_specs=(result_specs, P(WORKERS)),
            axis_names=workers.manual_axes,
            check_vma=False,
        )(leaves, replacements)

    def _evaluate(self, jaxpr: ClosedJaxpr, leaves: list[Any], replacements: Taps) -> Computed:
        analysis = self._analysis
        functions: dict[TracedLoss, FlatFunction] = {}
        for call, site in zip(find_gradient_calls(jaxpr), analysis.calls, strict=True):
            loss = call.params["loss"]
            functions[loss] = loss.differentiate
            if site and (index := analysis.sites.index(site)) not in self._program.untappable:
                functions[loss] = functools.partial(_differentiate_with_taps, loss, index)
        jaxpr = without_constraints(replace_gradient_calls(jaxpr, functions.get))
        results, taps = evaluate_with_taps(jaxpr, leaves, replacements)
        # The step's gradients are those that it uses, and the others need not be computed.
        gradients = {tap: taps[tap] for tap in select(replacements, "gradient")}
        return {i: results[i] for i in self._result_dims}, gradients | select(taps, "loss")


def _differentiate_with_taps(loss: TracedLoss, site: int, *operands: Any) -> list[Any]:
    moved = list(operands)
    for position in range(loss.num_params):
        moved[position] += mark(jnp.zeros_like(operands[position]), "offset", site, position)
    results = loss.differentiate(*moved)
    for position in range(loss.num_params):
        results[position] = mark(results[position], "gradient", site, position)
    results[loss.num_params] = mark(results[loss.num_params], "loss", site)
    return results


def _is_on_mesh(constant: Any) -> bool:
    return isinstance(getattr(constant, "sharding", None), NamedSharding)


def _names_devices(equation: JaxprEqn) -> bool:
    """Checks for a ``shard_map``, or for a ``jit`` or a ``device_put`` with shardings."""
    if is_constraint(equation):
        return False
    shardings = [equation.params.get(name) for name in ("in_shardings", "out_shardings", "devices")]
    has_shardings = any(isinstance(entry, NamedSharding) for entry in jax.tree.leaves(shardings))
    return has_shardings or equation.params.get("mesh") is not None
