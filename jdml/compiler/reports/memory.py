"""Divides the memory of a compiled step by kind, for ``explain``."""

import dataclasses
import math
import typing
from collections.abc import Sequence
from typing import Any, Literal

import jax

from jdml.compiler.costs.chips.device_memory import MemoryBudget
from jdml.runtime.wording import format_bytes
from jdml.sharding.programs.memory import read_sizes
from jdml.sharding.programs.unreadable import reading

MemoryKind = Literal[
    "weights",
    "copy of the weights",
    "optimizer state",
    "other state",
    "batch",
    "other arguments",
    "results",
    "temporaries",
]

_NOTABLE_SHARE = 0.005
"""The text names a kind of memory that takes at least this share of the step's."""


@dataclasses.dataclass(frozen=True)
class MemoryUse:
    """The memory of a compiled step on one device.

    Attributes:
      by_kind: The bytes of ``"weights"``, a sampler's ``"copy of the weights"``,
        ``"optimizer state"``, ``"other state"`` (such as EMAs, batch statistics or a cache),
        ``"batch"``, ``"other arguments"`` (with any padding), ``"results"`` that reuse no donated
        argument, and ``"temporaries"`` (such as activations and gradients). It omits arrays in host
        memory, and arguments that the step neither uses nor copies.
      limit_bytes: The most that a step may need, or None if the memory is not checked.
      usable_bytes: What the planner aims to stay within: the limit without a safety margin and the
        program's other arrays. None if the memory is not checked.
    """

    by_kind: dict[MemoryKind, int]
    limit_bytes: int | None
    usable_bytes: int | None

    @property
    def peak_bytes(self) -> int:
        """The size of the step, which is the sum of ``by_kind``."""
        return sum(self.by_kind.values())

    def describe_kinds(self) -> str:
        """Returns a list such as ``weights 1.20 GB, temporaries 3.40 GB``."""
        min_bytes = _NOTABLE_SHARE * self.peak_bytes
        return ", ".join(
            f"{kind} {format_bytes(size)}"
            for kind, size in self.by_kind.items()
            if size >= min_bytes
        )


def read_memory_use(
    compiled: jax.stages.Compiled,
    argument_kinds: Sequence[MemoryKind],
    budget: MemoryBudget | None,
    min_bytes: float = 0,
    copied_bytes: int = 0,
) -> MemoryUse:
    """Returns the compiler's sizes, with its arguments divided by their compiled shardings.

    Args:
      compiled: The step.
      argument_kinds: The kind of each leaf of its arguments.
      budget: The memory per device, if it is checked.
      min_bytes: The step's size in the process where it is largest, if that is known.
      copied_bytes: The size of the weights of which the program reads only a copy.

    Raises:
      UnreadableProgram: the compiler reports no sizes.
    """
    sizes = read_sizes(compiled)
    by_kind: dict[MemoryKind, int] = dict.fromkeys(typing.get_args(MemoryKind), 0)
    for kind, size in zip(argument_kinds, _list_argument_bytes(compiled), strict=True):
        by_kind[kind] += size
    padding = sizes.arguments - sum(by_kind.values())
    if padding >= 0:
        by_kind["other arguments"] += padding
    else:  # XLA has packed a dtype of less than a byte, presumably in the largest kind.
        by_kind[max(by_kind, key=by_kind.__getitem__)] += padding
    by_kind["results"] = int(sizes.results)
    # Each process tunes its own kernels, and so may need other temporaries.
    by_kind["temporaries"] = sizes.temporaries + math.ceil(max(min_bytes - sum(sizes), 0))
    by_kind["weights"] += copied_bytes
    if budget is None:
        return MemoryUse(by_kind, None, None)
    return MemoryUse(by_kind, int(budget.limit), int(budget.usable))


def _list_argument_bytes(compiled: jax.stages.Compiled) -> list[int]:
    """Returns the bytes that each leaf of the arguments takes in the memory of one device."""
    leaves = jax.tree.leaves(compiled.args_info)
    structure: Any = jax.tree.structure(compiled.args_info)
    with reading("shardings"):
        shardings = structure.flatten_up_to(compiled.input_shardings)
    sizes = []
    for leaf, sharding in zip(leaves, shardings, strict=True):
        # JAX drops an argument that the program does not use, and gives it no sharding.
        if sharding is None or _is_offloaded(sharding):
            sizes.append(0)
        else:
            sizes.append(math.prod(sharding.shard_shape(leaf.shape)) * leaf.dtype.itemsize)
    return sizes


def _is_offloaded(sharding: Any) -> bool:
    """Checks for host memory, unless that is also the device's own, as on a CPU."""
    if sharding.memory_kind != "pinned_host":
        return False
    return next(iter(sharding.device_set)).platform != "cpu"
