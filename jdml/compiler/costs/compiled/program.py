"""Compiles a program for a mesh, whose chips need not be attached, and measures its memory."""

import contextlib
import math
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from jax.sharding import Mesh

from jdml._internals.errors import Failure
from jdml._internals.exhaustion import Resource, read_exhaustion, summarize_exhaustion
from jdml._typing import PyTree
from jdml.compiler.costs.memory import MeasuredMemory
from jdml.runtime.messages import all_gather
from jdml.runtime.out_of_memory import explain_exhaustion
from jdml.sharding.platforms import platform
from jdml.sharding.programs import gpus
from jdml.sharding.programs.memory import read_sizes
from jdml.sharding.programs.unreadable import UnreadableProgram


class DoesNotFit(ValueError):
    """The program needs more memory than the chip has; the message is the compiler's.

    Attributes:
      missing: Bytes by which the program is too large for the chip, if the compiler states them.
    """

    def __init__(self, message: str, missing: int | None) -> None:
        super().__init__(message)
        self.missing = missing

    def __reduce__(self) -> Any:
        return DoesNotFit, (str(self), self.missing)


class ResourceLimitError(ValueError):
    """The compiler lacks something other than device memory, so no memory policy can help."""


def compile_for_mesh(
    lower: Callable[[], Any], mesh: Mesh, is_attached: bool, options: dict[str, Any] | None = None
) -> Any:
    """Lowers and compiles a program, even if the mesh's GPUs are not attached.

    Raises:
      DoesNotFit: the compiler reports that the program exceeds the chip's memory.
      ResourceLimitError: it exceeds something else, such as the on-chip memory of a kernel.
    """
    if platform(mesh) == "gpu" and not is_attached:
        options = gpus.WITHOUT_GPUS | gpus.FAST_COMPILE_OPTIONS | (options or {})
    with compilation_context(mesh, is_attached):
        try:
            return lower().compile(options or None)
        except jax.errors.JaxRuntimeError as error:
            exhaustion = read_exhaustion(error)
            # A library's failed allocation, such as NCCL's, says nothing about the program's size.
            if exhaustion is None or not Failure.EXHAUSTED.matches(error):
                raise
            if exhaustion.resource is not Resource.DEVICE:
                raise ResourceLimitError(explain_exhaustion(exhaustion.resource, error)) from error
            raise DoesNotFit(summarize_exhaustion(error), exhaustion.missing) from error


def measure_memory(
    lower: Callable[[], Any], mesh: Mesh, limit: float, across_processes: bool
) -> MeasuredMemory:
    """Compiles a program, and returns its peak memory on a device with ``limit`` bytes.

    With ``across_processes``, every process must call this function, and all get the largest
    result. Each process autotunes its kernels separately, so they could otherwise disagree.
    """
    try:
        program = compile_for_mesh(lower, mesh, is_attached=mesh.devices.flat[0] in jax.devices())
    except DoesNotFit as error:  # Only the TPU compiler rejects a program for its size.
        local = MeasuredMemory(limit + (error.missing or math.inf), str(error))
    else:
        local = read_memory(program) or MeasuredMemory(0)
    if not across_processes:
        return local
    measurements = (MeasuredMemory(*x) for x in all_gather(list(local), "measuring a program"))
    return max(measurements, key=lambda x: (bool(x.compiler_error), x.peak_bytes))


def read_memory(compiled: Any) -> MeasuredMemory | None:
    """Returns the memory of a compiled program, or None if the compiler does not report it."""
    try:
        sizes = read_sizes(compiled)
    except UnreadableProgram:
        return None
    return MeasuredMemory(sum(sizes), fixed_bytes=sizes.arguments + sizes.results)


def compilation_context(mesh: Mesh, is_attached: bool) -> contextlib.AbstractContextManager[None]:
    """Returns the context that lets XLA compile for unattached GPUs; else one without effect."""
    is_absent_gpu = platform(mesh) == "gpu" and not is_attached
    return gpus.compiling_without_gpus() if is_absent_gpu else contextlib.nullcontext()


def count_device_bytes(tree: PyTree) -> int:
    """Returns the per-device bytes of a tree of arrays or abstract arrays.

    It omits PRNG keys, and arrays in host memory. An array without a sharding is replicated.
    """
    total = 0
    for x in jax.tree.leaves(tree):
        if jnp.issubdtype(x.dtype, jax.dtypes.prng_key):
            continue
        if x.sharding is None:
            total += x.size * x.dtype.itemsize
        elif x.sharding.memory_kind != "pinned_host":
            total += math.prod(x.sharding.shard_shape(x.shape)) * x.dtype.itemsize
    return total
