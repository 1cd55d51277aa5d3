"""Runs a function without gradients on held-out batches, on all devices and hosts.

``make_evaluate`` and ``make_predict`` use ``BatchProgram`` as it is. The ``Trainer`` has a subclass
that also applies its plan.
"""

import contextlib
import dataclasses
import functools
import logging
import operator
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import Mesh, NamedSharding

from jdml._typing import PyTree
from jdml.compiler.drivers.activations import call_with_workarounds
from jdml.compiler.planning.planned_step import get_compile_context
from jdml.compiler.step_plan import Decision, MemoryPolicy
from jdml.compiler.xla_options import CompilerOptions
from jdml.runtime.warn import log_once_per_job
from jdml.sharding import Rules, use_rules
from jdml.sharding.batches.samples import resolve_sample_dims, sample_spec
from jdml.sharding.multihost.arrays import (
    is_abstract,
    is_global,
    is_on_mesh,
    put_local_shards,
    to_host,
)
from jdml.sharding.multihost.batches import BatchPlacer, HostBatch, default_batch_axes
from jdml.sharding.platforms import platform
from jdml.sharding.programs.byte_counting import call_and_count_bytes
from jdml.sharding.trees.divisibility import entry_to_axes
from jdml.sharding.user_mesh.explicit import convert_axis_types, get_array_spec, on_auto_axes
from jdml.sharding.user_mesh.explicit_fallback import ExplicitFallback
from jdml.step.build.program import StepProgram
from jdml.step.call.planner import StepPlanner
from jdml.step.layout.roles import Roles
from jdml.step.layout.step_layout import StepLayout
from jdml.train.held_out import (
    HeldOutBatch,
    SampleDim,
    place_batches,
    place_global_batch,
    remove_padding,
)

_log = logging.getLogger("jdml.train")
_get_shape_and_dtype = operator.attrgetter("shape", "dtype")


@dataclasses.dataclass(frozen=True)
class BatchFunction:
    """``(params, padded batch) -> results``, as a function for the builder."""

    compute: Callable[[PyTree, PyTree], PyTree]
    samples: Sequence[SampleDim | None]
    loss_gradients: tuple[()] = ()

    def __call__(self, params: PyTree, batch: PyTree) -> PyTree:
        return self.compute(params, remove_padding(batch, self.samples))

    def check_traffic(self, compile: Callable[[], jax.stages.Compiled]) -> bool:
        return False


class BatchProgram:
    """A function of parameters and a batch, compiled for batches that are sharded over a mesh.

    For each batch, ``run`` pads and places the arrays, checks that all processes have the same
    program, calls it, and copies its results to the host. Inside ``jit``, the padding is removed
    before ``_trace_batch`` calls the function.
    """

    _log_message: Callable[[str], object] | None = None
    """Callback for messages about the processes' batches; if None, they go to ``logging``."""

    _converts_batches = True
    """Whether the batches come from the user, and may hold PyTorch tensors, lists or text."""

    def __init__(
        self,
        caller: str,
        function: Callable[[PyTree, PyTree], PyTree],
        mesh: Mesh,
        rules: Rules | None,
        batch_axes: Sequence[str] | None,
        host_batch: HostBatch,
        sample_dims: PyTree,
    ) -> None:
        if batch_axes is None:
            batch_axes = [
                x for x in entry_to_axes(default_batch_axes(mesh, rules)) if x in mesh.shape
            ]
        if isinstance(batch_axes, str) or not set(batch_axes) <= set(mesh.axis_names):
            raise ValueError(
                f"make_{caller}: batch_axes={batch_axes!r}; expected a tuple of the mesh's axes, "
                f"{mesh.axis_names}."
            )
        get_sample_dims = functools.partial(resolve_sample_dims, caller, sample_dims=sample_dims)
        self._placer = BatchPlacer(caller, mesh, tuple(batch_axes), host_batch, get_sample_dims)
        self._function, self._mesh, self._rules = function, mesh, rules
        self._explicit = ExplicitFallback(caller, mesh)
        self._batch_axes = tuple(batch_axes)
        self._planners: dict[Hashable, StepPlanner[BatchFunction]] = {}

    def _get_key(self, specs: Sequence[jax.P], placed: HeldOutBatch) -> Hashable:
        """Returns a value that is equal for the calls that can share a planner."""
        leaves, structure = jax.tree.flatten(placed.batch)
        return specs, structure, placed.samples, *map(_get_shape_and_dtype, leaves)

    def _plan(self, layout: StepLayout[BatchFunction], placed: HeldOutBatch) -> StepPlanner[Any]:
        """Returns the planner for a new kind of batch."""
        return StepPlanner(layout)

    def _trace_batch(
        self, params: PyTree, batch: PyTree, specs: Sequence[jax.P], policy: MemoryPolicy
    ) -> PyTree:
        """Calls the function inside ``jit``, with workarounds for bugs in XLA's partitioner."""
        dims = self._placer.get_sample_dims(batch)
        mesh, axes = self._placer.mesh, self._batch_axes
        all_specs = [*specs, *(sample_spec(dim, axes) for dim in dims)]
        call = functools.partial(self._explicit.call, self._function, get_specs=lambda: all_specs)
        return call_with_workarounds(
            call, params, batch, specs=specs, sample_dims=dims, mesh=mesh, batch_axes=axes
        )

    def _run_batch(self, params: PyTree, placed: HeldOutBatch) -> PyTree:
        with self._enter(params, placed) as (planner, arguments):

            def run(program: StepProgram[BatchFunction]) -> PyTree:
                if self._mesh.is_multi_process:
                    return call_and_count_bytes(program.jitted, self._mesh, *arguments)
                return program.jitted(*arguments)

            planner.check_hosts()
            results = planner.call(run, ())
        # Fetching the results waits for the program. On CPU, programs with collectives must run one
        # at a time. `to_host` starts all transfers at once, which there only costs time.
        if platform(self._mesh) == "cpu" and not self._mesh.is_multi_process:
            return jax.tree.map(np.asarray, results)
        return to_host(results)

    def run(
        self, params: PyTree, batches: Iterable[PyTree]
    ) -> Iterator[tuple[PyTree, HeldOutBatch]]:
        """Yields ``(results on the host, placed batch)`` for each global batch."""
        leaves = jax.tree.leaves(params)
        if self._placer.is_active and leaves and not any(map(is_global, leaves)):
            raise ValueError(
                f"{self._placer.caller}: the mesh spans several processes, but the parameters are "
                "only in this one. Place them with jdml.sharding.shard to cover the batches of all "
                "processes, or pass mesh.local_mesh to cover only those of this one."
            )
        self._placer.restart(self._log_message)
        params = jax.tree.map(self._move_to_mesh, params)
        for placed in place_batches(self._placer, batches, self._converts_batches):
            yield self._run_batch(params, placed), placed

    def lower(self, params: PyTree, batch: PyTree) -> jax.stages.Lowered:
        """Lowers the program for one global batch."""

        def unplaced(x: Any) -> Any:
            if is_abstract(x) or is_on_mesh(x, self._mesh):
                return x
            return jax.ShapeDtypeStruct(np.shape(x), jnp.result_type(x))

        placed = place_global_batch(self._placer, jax.tree.map(unplaced, batch))
        with self._enter(convert_axis_types(params), placed) as (planner, arguments):
            program = planner.program
            with get_compile_context(program.mesh):
                return program.jitted.lower(*arguments)

    def use_rules(self, for_any_size: bool) -> contextlib.AbstractContextManager[None]:
        """Returns the context of the sharding rules, in which the function is traced."""
        if (rules := self._rules) is None:
            return contextlib.nullcontext()
        # `constrain` would reject a batch size that is not divisible by the device count.
        if for_any_size:
            rules = rules.replace(on_indivisible="replicate")
        return use_rules(self._mesh, rules)

    def log_once(self, line: str) -> None:
        """Logs a line about this program, unless it has been logged."""
        if self._log_message is None:
            log_once_per_job(_log, "%s: %s", self._placer.caller, line)
        else:
            self._log_message(line)

    def _move_to_mesh(self, x: Any) -> Any:
        """Gives ``x`` Auto axes; replicates it if it is on other devices, which jit rejects."""
        mesh = self._placer.mesh
        if isinstance(sharding := getattr(x, "sharding", None), NamedSharding):
            if sharding.mesh is mesh:
                return x
            x = convert_axis_types(x)
        is_elsewhere = isinstance(x, jax.Array) and x.committed and not is_on_mesh(x, mesh)
        return put_local_shards(x, NamedSharding(mesh, jax.P())) if is_elsewhere else x

    @contextlib.contextmanager
    def _enter(
        self, params: PyTree, placed: HeldOutBatch
    ) -> Iterator[tuple[StepPlanner[BatchFunction], PyTree]]:
        """Yields the planner and its arguments, under the rules and on Auto axes."""
        specs = tuple(map(get_array_spec, jax.tree.leaves(params)))
        key = self._get_key(specs, placed)
        with (
            self.use_rules(for_any_size=placed.is_padded),
            on_auto_axes(self._placer.mesh, (params, placed.batch)) as arguments,
        ):
            if key not in self._planners:
                layout = self._lay_out(arguments, specs, placed.samples)
                self._planners[key] = self._plan(layout, placed)
            yield self._planners[key], arguments

    def _lay_out(
        self, arguments: PyTree, specs: Sequence[jax.P], samples: Sequence[SampleDim | None]
    ) -> StepLayout[BatchFunction]:
        def make_function(policy: MemoryPolicy, xla_options: CompilerOptions) -> BatchFunction:
            compute = functools.partial(self._trace_batch, specs=specs, policy=policy)
            return BatchFunction(compute, samples)

        abstract = jax.tree.map(_to_abstract, tuple(arguments))
        return StepLayout(
            caller=self._placer.caller,
            name=self._placer.caller,
            mesh=Decision(self._placer.mesh, "user"),
            make_function=make_function,
            arguments=abstract,
            donates=False,
            roles=Roles.declare(("weights", "batch"), abstract),
        )


def _to_abstract(x: Any) -> jax.ShapeDtypeStruct:
    """Returns the type with which ``jax.jit`` compiles for this argument."""
    if is_abstract(x):
        return x
    aval = jax.typeof(x)
    is_placed = not isinstance(x, jax.core.Tracer) and getattr(x, "committed", False)
    sharding = x.sharding if is_placed else None
    return jax.ShapeDtypeStruct(aval.shape, aval.dtype, sharding=sharding, weak_type=aval.weak_type)
