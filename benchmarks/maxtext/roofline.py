"""A lower bound on the time of a compiled GPU program.

A kernel takes at least as long as its products at the chip's peak rate, and as long as reading its
operands and writing its results at the memory's bandwidth. The bound is the sum over all kernels.
It leaves out collectives and the products of cuDNN's attention, and counts no cache.
"""

import math
from collections import defaultdict
from collections.abc import Iterator
from typing import NamedTuple

from jdml.sharding.programs import hlo
from jdml.sharding.programs.flops import instruction_flops
from jdml.sharding.programs.loops import known_trip_count

_FREE = hlo.NO_OP_OPCODES | {"partition-id", "replica-id", "opt-barrier", "add-dependency"}
_COLLECTIVES = ("all-", "reduce-scatter", "collective-", "async-", "ragged-all-to-all")
_READ_A_PART = ("dynamic-slice", "slice", "gather")
_WRITE_A_PART = ("dynamic-update-slice", "scatter")


class Kernel(NamedTuple):
    """An instruction, with the operations and the bytes of all its runs in a step."""

    instruction: hlo.Instruction
    runs: int
    flops: int
    moved: int

    def seconds(self, peak: float, bandwidth: float) -> float:
        return max(self.flops / peak, self.moved / bandwidth)


def kernels(text: str) -> list[Kernel]:
    """The kernels of a program's HLO text; of a conditional, those of its shortest branch.

    Raises:
      ValueError: a loop has no known length.
    """
    return list(_walk(hlo.parse(text).entry_frame, 1))


def _walk(frame: hlo.CallFrame, runs: int) -> Iterator[Kernel]:
    for this in frame.computation.instructions.values():
        if this.opcode in ("while", "call", "conditional"):
            turns = known_trip_count(this) if this.opcode == "while" else 1
            if turns is None:
                raise ValueError(f"the loop {this.name} has no known length")
            called = (name for name, role in hlo.get_callees(this) if role != "condition")
            frames = (frame.enter(this, name) for name in called)
            yield from min((list(_walk(one, runs * turns)) for one in frames), key=len)
        elif not (
            this.opcode in _FREE
            or this.opcode.startswith(_COLLECTIVES)
            or this.opcode.endswith("-done")
        ):
            moved = _moved(frame.module, frame.computation, this)
            yield Kernel(this, runs, runs * instruction_flops(frame, this), runs * moved)


def _moved(module: hlo.HloModule, computation: hlo.Computation, this: hlo.Instruction) -> int:
    """Bytes of operands and results; a slice and an update in place count only their part."""
    operands = [computation.instructions[name].num_bytes for name in this.operands]
    if this.opcode in ("fusion", "fusion-start"):
        return _moved_by_fusion(module.computations[this.get_references("calls")[0]])
    if this.target.startswith("__cublas"):  # the second result is its workspace
        return sum(operands) + hlo.parse_arrays(this.type)[0].num_bytes
    if this.opcode in _READ_A_PART:
        return 2 * this.num_bytes
    if this.opcode == "dynamic-update-slice":
        return 2 * operands[1]
    return sum(operands) + this.num_bytes


def _moved_by_fusion(body: hlo.Computation) -> int:
    inner = body.instructions
    users = defaultdict(list)
    for this in inner.values():
        for number, name in enumerate(this.operands):
            users[name].append((this, number))

    def read(array: hlo.Instruction) -> float:
        total = 0.0
        for user, number in users[array.name]:
            if user.opcode == "bitcast":
                total += read(user)
            elif number == 0 and user.opcode in _READ_A_PART:
                total += user.num_bytes
            elif number > 0 or user.opcode not in _WRITE_A_PART:
                total = math.inf
        return min(total, array.num_bytes)

    written = inner[body.root].num_bytes
    for this in inner.values():
        if this.opcode == "dynamic-update-slice":
            written -= this.num_bytes - inner[this.operands[1]].num_bytes
        elif this.opcode == "scatter":  # it reads the rows that it adds to
            written -= this.num_bytes - 2 * inner[this.operands[2]].num_bytes
    return int(sum(read(x) for x in inner.values() if x.opcode == "parameter")) + max(written, 0)
