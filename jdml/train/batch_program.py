"""Runs a function without gradients on held-out batches, on all devices and hosts.

``make_evaluate`` and ``make_predict`` use ``BatchProgram`` as it is. The ``Trainer`` has a subclass
that also applies its plan.
"""

import contextlib
import functools
import logging
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import Mesh, NamedSharding

from jdml._typing import PyTree
from jdml.compiler import dumps
from jdml.compiler.drivers.activations import call_with_workarounds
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
from jdml.sharding.multihost.programs import check_same_program
from jdml.sharding.platforms import platform
from jdml.sharding.programs.byte_counting import call_and_count_bytes
from jdml.sharding.trees.divisibility import entry_to_axes
from jdml.sharding.user_mesh.explicit import convert_axis_types, get_array_spec, on_auto_axes
from jdml.sharding.user_mesh.explicit_fallback import ExplicitFallback
from jdml.train.held_out import (
    HeldOutBatch,
    SampleDim,
    place_batches,
    place_global_batch,
    remove_padding,
)

_log = logging.getLogger("jdml.train")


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
        # The (shapes, samples, variant) keys whose programs the processes have already compared.
        self._compared_programs: set[Hashable] = set()
        self._batch_axes = tuple(batch_axes)

        def on_batch(
            params: PyTree,
            batch: PyTree,
            samples: Sequence[SampleDim | None],
            specs: Sequence[jax.P],
            variant: Hashable,
        ) -> PyTree:
            return self._trace_batch(params, remove_padding(batch, samples), specs, variant)

        self._jitted = jax.jit(dumps.as_program(on_batch, caller), static_argnums=(2, 3, 4))

    def _choose_variant(self, params: PyTree, placed: HeldOutBatch) -> Hashable:
        """Returns a static argument with which a subclass specializes the program for a batch."""
        return None

    def _trace_batch(
        self, params: PyTree, batch: PyTree, specs: Sequence[jax.P], variant: Any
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
        return self._run_variant(params, placed, self._choose_variant(params, placed))

    def _run_variant(self, params: PyTree, placed: HeldOutBatch, variant: Hashable) -> PyTree:
        call: Callable[..., Any] = self._jitted
        if self._mesh.is_multi_process:
            call = functools.partial(call_and_count_bytes, self._jitted, self._mesh)
        results = self._check_and_call(call, params, placed, variant)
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
        shapes = jax.tree.map(lambda x: x if is_on_mesh(x, self._mesh) else _to_abstract(x), batch)
        placed = place_global_batch(self._placer, shapes)
        params = convert_axis_types(params)
        return self._call_on_auto_axes(
            self._jitted.lower, params, placed, self._choose_variant(params, placed)
        )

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

    def _check_and_call(
        self, function: Callable[..., Any], params: PyTree, placed: HeldOutBatch, variant: Hashable
    ) -> Any:
        """Calls ``function``, after checking once per shape that all processes lower it alike."""
        if self._placer.is_active:
            shapes = tuple(np.shape(x) for x in jax.tree.leaves((params, placed.batch)))
            if (key := (shapes, placed.samples, variant)) not in self._compared_programs:
                lowered = self._call_on_auto_axes(self._jitted.lower, params, placed, variant)
                check_same_program(self._placer.caller, lowered)
                self._compared_programs.add(key)
        return self._call_on_auto_axes(function, params, placed, variant)

    def _call_on_auto_axes(
        self, function: Callable[..., Any], params: PyTree, placed: HeldOutBatch, variant: Hashable
    ) -> Any:
        """Calls ``function`` under the sharding rules, whatever mesh the caller has set."""
        specs = tuple(map(get_array_spec, jax.tree.leaves(params)))
        with (
            self.use_rules(for_any_size=placed.is_padded),
            on_auto_axes(self._placer.mesh, (params, placed.batch)) as arrays,
        ):
            return function(*arrays, placed.samples, specs, variant)


def _to_abstract(x: Any) -> jax.ShapeDtypeStruct:
    return x if is_abstract(x) else jax.ShapeDtypeStruct(np.shape(x), jnp.result_type(x))
