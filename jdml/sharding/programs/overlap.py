"""Finds the computation that overlaps with each collective in a compiled program's schedule.

The text of a scheduled program lists the instructions in the order in which they are issued. If a
collective is split into a start and a done, the instructions between the two run during the
communication. If it is not split, everything else waits for it.

Computation is counted in floating point operations of matmuls and convolutions (``flops.py``).
"""

import dataclasses
from typing import Any

import jax

from jdml.sharding.mesh import Sizes, as_any_mesh, as_mesh
from jdml.sharding.platforms import platform
from jdml.sharding.programs import hlo
from jdml.sharding.programs.collectives import Collective, collectives, get_async_chain_id
from jdml.sharding.programs.flops import instruction_flops

ASYNCHRONOUS_ON_TPU = {
    "xla_tpu_enable_async_all_to_all": "true",
    "xla_enable_async_all_reduce": "true",
    "xla_tpu_enable_async_collective_fusion_fuse_all_reduce": "true",
    "xla_jf_crs_combiner_threshold_in_bytes": "1",
}
"""Compiler options with which TPU programs split all-to-alls and all-reduces into start and done.

By default libtpu (0.0.50.1, v5e) splits only collective-permutes and all-gathers. All-reduces are
only split individually, so the last option prevents the compiler from combining them; the library
combines those of small arrays itself. No tested option splits a reduce-scatter. Pass the options to
``make_step(..., compiler_options=)`` or ``lower(...).compile(compiler_options)``.
"""

SCHEDULER_ON_GPU = "xla_gpu_enable_latency_hiding_scheduler"
"""With this option, a step also gets the barriers of ``jdml.train.step.overlap``."""

ASYNCHRONOUS_ON_GPU = {
    SCHEDULER_ON_GPU: True,
    "xla_gpu_reduce_scatter_combine_threshold_bytes": 2**18,
    "xla_gpu_all_reduce_combine_threshold_bytes": 2**18,
    "xla_gpu_dot_merger_threshold_mb": 4,
}
"""Compiler options with which GPU programs compute between the start and the done of a collective.

By default XLA (jax 0.12.1) uses this scheduler for H100, but not for A100. It also combines
reduce-scatters up to 30 MB of results, which can be all of a layer's under FSDP. Such a collective
starts after the layer's last matmul, so here only small ones are combined. The same holds for the
all-reduces of several layers. Likewise only small matmuls are merged: one matmul for queries, keys
and values, or for two of them, waits for all its kernels, and copies them in every pass.
"""

_CHEAP_OPCODES = hlo.NO_OP_OPCODES | {
    "partition-id",
    "replica-id",
    *(f"{kind}-{end}" for kind in ("copy", "slice", "async") for end in ("start", "done")),
    "async-update",
    "fusion-done",
}
"""Opcodes that take little or no computing time."""


@dataclasses.dataclass(frozen=True)
class Overlap:
    """A collective, and the instructions between its start and its done.

    Attributes:
      collective: The collective; its ``count`` is the number of executions.
      start: Name of the instruction that starts it, or of the whole collective if it is not split.
      done: Name of the instruction that waits for it.
      between: ``(name, flops)`` of each instruction that computes between the two, in scheduled
        order, without collectives. Only matmuls and convolutions have flops; other
        instructions and kernels have 0. For fused asynchronous collectives (TPU) these are the
        fusions that contain them.
    """

    collective: Collective
    start: str
    done: str
    between: tuple[tuple[str, int], ...]

    @property
    def flops(self) -> int:
        """Operations of all instructions in between, for one execution."""
        return sum(count for _, count in self.between)


def overlap_options(mesh: jax.sharding.Mesh | Sizes) -> dict[str, Any]:
    """Compiler options with which collectives overlap with computation on the mesh's platform.

    ``ASYNCHRONOUS_ON_TPU`` or ``ASYNCHRONOUS_ON_GPU``; none for CPUs, or for a single device. Pass
    them to ``make_step(..., compiler_options=)``, ``jax.jit`` or ``lower(...).compile``.

    All-to-alls stay synchronous on more than eight TPUs. On a v5e slice of 8 × 8, libtpu refuses a
    decoder's step with "Async all-to-all not supported on limited ICI", and the devices do not
    tell which slices have this limit.
    """
    mesh = as_mesh("overlap_options", mesh)
    if mesh.devices.size == 1:
        return {}
    options: dict[str, Any] = {"tpu": ASYNCHRONOUS_ON_TPU, "gpu": ASYNCHRONOUS_ON_GPU}
    found = dict(options.get(platform(mesh), {}))
    if mesh.devices.size > 8:
        found.pop("xla_tpu_enable_async_all_to_all", None)
    return found


def overlap(
    compiled: Any, mesh: jax.sharding.Mesh | jax.sharding.AbstractMesh | Sizes | None = None
) -> list[Overlap]:
    """For every collective of a program, in order, the computation that overlaps with it.

    Args:
      compiled: ``jax.jit(f).lower(...).compile()``, or its HLO text.
      mesh: As for :func:`jdml.sharding.collectives`.

    Raises:
      ValueError: the argument is no compiled program, or its text is not in scheduled order.
    """
    mesh = None if mesh is None else as_any_mesh("overlap", mesh)
    text = hlo.get_text(compiled)
    listed = collectives(compiled, mesh)
    if not listed:
        return []
    if "is_scheduled=true" not in text.partition("\n")[0]:
        raise ValueError(
            "overlap: the program's text is not in scheduled order (its first line lacks "
            "is_scheduled=true), so the order of its instructions does not show what runs at the "
            "same time. Pass jitted.lower(...).compile() or its whole as_text()."
        )
    module = hlo.parse(text)
    frames = [hlo.CallFrame(module, computation) for computation in module.computations.values()]
    places = {name: frame for frame in frames for name in frame.computation.instructions}
    callers = {
        name: (frame, this)
        for frame in frames
        for this in frame.computation.instructions.values()
        for name, role in hlo.get_callees(this)
        if role in ("fusion", "call")
    }
    return [_find_overlap(item, places[item.name], callers) for item in listed]


def _find_overlap(
    item: Collective,
    frame: hlo.CallFrame,
    callers: dict[str, tuple[hlo.CallFrame, hlo.Instruction]],
) -> Overlap:
    module = frame.module
    start = frame.look_up(item.name)
    chain = get_async_chain_id(start)
    if item.asynchronous and (chain is not None or not start.opcode.endswith(("-start", "send"))):
        # The collective is in a fusion or a computation of its own, whose caller is the start.
        frame, start = callers[frame.computation.name]
    order = list(frame.computation.instructions.values())
    first = order.index(start)
    last = _find_done_index(module, order, first, chain) if item.asynchronous else first
    between = tuple(
        (this.name, instruction_flops(frame, this))
        for this in order[first + 1 : last]
        if this.opcode not in _CHEAP_OPCODES and not _is_collective(module, this)
    )
    return Overlap(item, start.name, order[last].name, between)


def _find_done_index(
    module: hlo.HloModule, order: list[hlo.Instruction], first: int, chain: str | None
) -> int:
    """Position of the wait for what ``order[first]`` starts; ``first`` if it is not found."""
    names = {order[first].name}
    for place, this in enumerate(order[first + 1 :], first + 1):
        if chain is None:
            if not names & set(this.operands):
                continue
            if this.opcode.endswith("-done"):
                # The result of a send to the host's runtime arrives by a separate receive.
                return place
            if this.opcode.endswith("-update"):
                names.add(this.name)
        elif chain in map(
            get_async_chain_id, _get_fused_instructions(module, this)
        ) and _has_async_marker(module, this, "Done"):
            return place
    return first


def _get_fused_instructions(module: hlo.HloModule, this: hlo.Instruction) -> list[hlo.Instruction]:
    if this.opcode not in ("fusion", "fusion-start"):
        return []
    return [
        i
        for name in this.get_references("calls")
        for i in module.computations[name].instructions.values()
    ]


def _has_async_marker(module: hlo.HloModule, this: hlo.Instruction, *ends: str) -> bool:
    """Whether a TPU's fusion holds the ``"Start"`` or the ``"Done"`` of a collective."""
    return any(
        i.target == f"AsyncCollective{end}"
        for i in _get_fused_instructions(module, this)
        for end in ends
    )


def _is_collective(module: hlo.HloModule, this: hlo.Instruction) -> bool:
    """Whether this is a collective, its start or its done, and not a fusion that also computes."""
    kinds = ("all-", "collective-", "reduce-scatter", "ragged-all-to-all", "send", "recv")
    if this.opcode == "fusion-start":
        return any(i.opcode.startswith(kinds) for i in _get_fused_instructions(module, this))
    return this.opcode.startswith(kinds) or _has_async_marker(module, this, "Start", "Done")
