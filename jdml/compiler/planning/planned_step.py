"""What the planner's loop needs of a step, and the XLA options with which a step is compiled."""

import contextlib
from collections.abc import Sequence
from typing import Any, Protocol

import jax
from jax.sharding import Mesh

from jdml.compiler.analysis.residuals import num_matmuls
from jdml.compiler.costs.exchange import get_combine_bytes
from jdml.compiler.gradient_passes.accumulation.split import CutReport
from jdml.compiler.options import FLOAT8, FLOAT8_ON_GPU, PlanOptions
from jdml.compiler.planning.mesh import mesh_to_layout
from jdml.compiler.planning.scan_overlap import choose_scan_overlap_options
from jdml.compiler.step_plan import MemoryPolicy
from jdml.compiler.task import LossTask
from jdml.compiler.xla_options import CompilerOptions
from jdml.sharding import WITHOUT_GPUS, compiling_without_gpus, overlap_options
from jdml.sharding.platforms import platform
from jdml.sharding.programs.overlap import COMBINER_ON_GPU
from jdml.tracing.primitives import OpKind, get_op_kind
from jdml.tracing.walk import walk_equations

_LATENCY_BYTES = 2**22
"""Over NVLink, all-reduces that are smaller on average gain more from combining than overlap."""


class LowerableStep(Protocol):
    """A step that can be lowered from shapes alone. Its first call reuses the compiled program."""

    @property
    def caller(self) -> str:
        """The name with which its errors begin."""

    @property
    def xla_options(self) -> CompilerOptions | None:
        """Its options, unless it has none and ``lower`` compares the programs of the processes."""

    def lower(self) -> jax.stages.Lowered:
        """Traces and lowers the step."""

    def get_split_report(self, task: LossTask) -> CutReport | None:
        """Returns how :meth:`lower` has split one of its losses into micro-batches, if it has."""


def get_compile_context(mesh: Mesh) -> contextlib.AbstractContextManager[None]:
    """Returns the context for compiling for a mesh, whose GPUs need not be attached."""
    return compiling_without_gpus() if _has_absent_gpus(mesh) else contextlib.nullcontext()


def get_compiler_options(
    options: PlanOptions, mesh: Mesh, policy: MemoryPolicy, tasks: Sequence[LossTask]
) -> dict[str, Any]:
    """Returns the XLA options for overlap and fp8, overridden by the user's options."""
    for_absent_gpus = WITHOUT_GPUS if _has_absent_gpus(mesh) else {}
    for_float8 = {}
    if options.precision == "float8":
        for_float8 = FLOAT8_ON_GPU if platform(mesh) == "gpu" else FLOAT8
    for_overlap = overlap_options(mesh) if policy.is_optimized and not policy.is_plain else {}
    if COMBINER_ON_GPU in for_overlap and tasks:
        topology = options.topology(list(mesh.devices.flat))
        has_scans = any(map(_has_scanned_layers, tasks))
        if has_scans or all(map(_has_small_all_reduces, tasks)):
            for_overlap[COMBINER_ON_GPU] = get_combine_bytes(topology, mesh_to_layout(mesh))
        if has_scans and policy.accumulate == 1:  # Otherwise they are sent after the loop.
            for_overlap |= choose_scan_overlap_options(mesh, topology, tasks)
    return for_overlap | for_absent_gpus | for_float8 | (options.compiler_options or {})


def _has_scanned_layers(task: LossTask) -> bool:
    scans = (x for x in walk_equations(task.jaxpr) if get_op_kind(x) is OpKind.SCAN)
    return any(map(num_matmuls, scans))


def _has_small_all_reduces(task: LossTask) -> bool:
    """Checks whether XLA sums the gradients, and whether their latency outweighs their transfer."""
    sizes = [x.size * x.dtype.itemsize for x in jax.tree.leaves(task.params)]
    return task.has_exact_layouts and sum(sizes) < _LATENCY_BYTES * len(sizes)


def _has_absent_gpus(mesh: Mesh) -> bool:
    return platform(mesh) == "gpu" and mesh.devices.flat[0] not in jax.devices()
