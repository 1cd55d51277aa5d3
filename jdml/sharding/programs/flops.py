"""Counts the floating point operations of matmuls and convolutions in a compiled program.

A multiplication and an addition are two operations. Elementwise operations count as zero, and so do
kernels whose content HLO does not show, such as fused attention; cuBLAS's matmuls are counted.
"""

import math
import re
from typing import Any

import numpy as np

from jdml.sharding.programs.hlo import CallFrame, Instruction, get_callees, parse
from jdml.sharding.programs.loops import trip_count

Dims = tuple[int, ...]

_CUBLAS = ("__cublas$gemm", "__cublas$lt$matmul")


def instruction_flops(frame: CallFrame, this: Instruction) -> int:
    """Operations of one instruction, with all computations that it calls; exact, without padding.

    The body of a loop is multiplied by its trip count (by one, if the count is unknown). Of several
    branches the most expensive one counts.
    """
    if this.opcode == "dot" or this.target.startswith(_CUBLAS):
        return _dot_flops(frame, this)
    if this.opcode == "convolution":
        return _convolution_flops(frame, this)
    total = 0
    branches = [0]
    for name, role in get_callees(this):
        inside = _frame_flops(frame.enter(this, name))
        if role == "branch":
            branches.append(inside)
        elif role == "body":
            iterations = trip_count(frame, this)
            total += inside * (1 if iterations is None else iterations)
        else:
            total += inside
    return total + max(branches)


def program_flops(compiled: Any) -> int:
    """Operations of matmuls and convolutions, on one device, per call of the program."""
    return _frame_flops(parse(compiled).entry_frame)


def _frame_flops(frame: CallFrame) -> int:
    return sum(instruction_flops(frame, i) for i in frame.computation.instructions.values())


def _parse_shape(type_text: str) -> Dims:
    match = re.search(r"[a-z]\w*\[([\d,]*)\]", type_text)
    assert match is not None
    return tuple(int(d) for d in re.findall(r"\d+", match[1]))


def _dot_flops(frame: CallFrame, this: Instruction) -> int:
    left = _parse_shape(frame.look_up(this.operands[0]).type)
    # A dot has lhs_contracting_dims={1}, a call of cuBLAS "lhs_contracting_dimensions":["1"].
    contracted = re.search(r'lhs_contracting_dim\w+"?[=:] ?[{\[]([^}\]]*)', this.attributes)
    dims = [] if contracted is None else [int(d) for d in re.findall(r"\d+", contracted[1])]
    return 2 * math.prod(_parse_shape(this.type)) * math.prod(left[d] for d in dims)


def _convolution_flops(frame: CallFrame, this: Instruction) -> int:
    """Counts like XLA's cost analysis: only products with input elements, not with padding."""
    labels = re.search(r"dim_labels=(\w+)_(\w+)->(\w+)", this.attributes)
    assert labels is not None
    image, kernel = (_parse_shape(frame.look_up(name).type) for name in this.operands)
    output = _parse_shape(this.type)
    products = kernel[labels[2].index("i")]
    products *= output[labels[3].index("b")] * output[labels[3].index("f")]
    window = re.search(r"window=\{([^}]*)\}", this.attributes)
    options = dict(o.split("=") for o in window[1].split()) if window else {}
    for number in range(len(output) - 2):

        def option(key: str, default: str, number: int = number) -> str:
            return options[key].split("x")[number] if key in options else default

        label = str(number)
        size, stride = int(option("size", "1")), int(option("stride", "1"))
        low = int(option("pad", "0_0").split("_")[0])
        spread, apart = int(option("lhs_dilate", "1")), int(option("rhs_dilate", "1"))
        length = (image[labels[1].index(label)] - 1) * spread + 1
        starts = np.arange(output[labels[3].index(label)]) * stride - low
        taps = 0
        for tap in range(size):
            at = starts + tap * apart
            taps += int(np.count_nonzero((at >= 0) & (at < length) & (at % spread == 0)))
        products *= taps
    return 2 * products
