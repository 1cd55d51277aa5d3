"""Describes the tensors of a source or a model, and groups them into families.

The last key of a name is its *ending*, and the rest is its *module*. A *role* is the meaning of an
ending in any framework: ``gamma`` and ``scale`` both have the role ``weight``. Tensors whose names
differ only in their layer numbers, such as ``h.0.q.weight`` and ``h.1.q.weight``, form a *family*.
"""

import collections
import itertools
import re
from collections.abc import Iterable, Sequence
from typing import Literal, NamedTuple

from jdml.tracing.components import group_by
from jdml.weights.names import split_name

COLLECTION = re.compile(r"^(params|batch_stats)/")
"""The prefix of a Flax Linen collection. One module can have tensors in several collections."""

# A whole key, or the end of one that has submodules, as in Linen's Block_0. The numbers in fc1 and
# in Dense_0/kernel count no layers: pairing by them would be a guess from the order.
LAYER_NUMBER = re.compile(r"(?<![^./])\d+(?![^./])|(?<=_)\d+(?=[./][^./]+[./])")

_ROLES = {
    **dict.fromkeys(("weight", "kernel", "embedding", "scale", "gamma", "w"), "weight"),
    **dict.fromkeys(("bias", "beta", "offset"), "bias"),
    **dict.fromkeys(("mean", "running_mean", "moving_mean"), "mean"),
    **dict.fromkeys(("var", "running_var", "moving_variance"), "var"),
}


class NoProposalError(Exception):
    """Says why no arguments can be proposed, and what the user can do."""


class StackEntry(NamedTuple):
    """An entry of ``stack``, and the source's numbers for the layers along its dim."""

    pattern: str
    dim: int
    numbers: tuple[int, ...]


class Tensor(NamedTuple):
    """A tensor of a source, an array of a model, one layer of an array, or several fused ones.

    Attributes:
      name: Its name, after the user's ``rename``.
      shape, is_float: Its type.
      covers: The real tensors or arrays that it stands for. A tied weight has its first name here.
      is_alias: Whether this is a further name of a tied weight.
      is_output_first: Whether a source's kernel has PyTorch's order of dims; None if unknown.
      stack: The entries that take this layer out of its array.
      split: The pattern and the replacements that give the parts of this fused tensor.
    """

    name: str
    shape: tuple[int, ...]
    is_float: bool
    covers: tuple[str, ...]
    is_alias: bool = False
    is_output_first: bool | None = None
    stack: tuple[StackEntry, ...] = ()
    split: tuple[str, tuple[str, ...]] | None = None

    @property
    def ending(self) -> str:
        """The last key of the name."""
        return split_name(self.name)[1]

    @property
    def module(self) -> str:
        """The name without its collection and ending."""
        return COLLECTION.sub("", split_name(self.name)[0])

    @property
    def role(self) -> str | None:
        """What the tensor is to a standard layer, if its ending tells."""
        # In Haiku, b is a bias. A matrix of that name may be anything, such as a factor of LoRA.
        is_bias = self.ending == "b" and len(self.shape) == 1
        return "bias" if is_bias else _ROLES.get(self.ending)


Family = tuple[Tensor, ...]
"""Tensors that differ only in their layer numbers, sorted by these."""


class Link(NamedTuple):
    """Two families that fit with each of ``orders``. Without ``evidence``, it is a candidate."""

    old: Family
    new: Family
    orders: tuple[tuple[int, ...], ...]
    evidence: Literal["name", "shape"] | None = None


def get_numbers(name: str) -> tuple[int, ...]:
    """Returns the layer numbers in a name."""
    return tuple(map(int, LAYER_NUMBER.findall(name)))


def find_varying_numbers(family: Family) -> dict[int, tuple[int, ...]]:
    """Returns the members' numbers at each position in which they differ."""
    columns = zip(*(get_numbers(tensor.name) for tensor in family), strict=True)
    return {position: column for position, column in enumerate(columns) if len(set(column)) > 1}


def format_family(family: Family, text: str, placeholders: Sequence[str]) -> str:
    """Replaces the varying numbers in ``text``, which is the first member's name or its start."""
    numbers = list(LAYER_NUMBER.finditer(family[0].name))
    for position, new in reversed(
        list(zip(find_varying_numbers(family), placeholders, strict=False))
    ):
        text = text[: numbers[position].start()] + new + text[numbers[position].end() :]
    return text


def group_into_families(tensors: Iterable[Tensor], depth: int | None = None) -> list[Family]:
    """Groups the tensors that differ only in their first ``depth`` layer numbers, or in any."""
    groups = collections.defaultdict(list)
    for tensor in sorted(tensors, key=lambda tensor: (get_numbers(tensor.name), tensor.name)):
        fixed = () if depth is None else get_numbers(tensor.name)[depth:]
        dims = tuple((entry.dim, entry.numbers) for entry in tensor.stack)
        groups[LAYER_NUMBER.sub("#", tensor.name), fixed, dims].append(tensor)
    return list(map(tuple, groups.values()))


def list_covered(families: Iterable[Iterable[Tensor]]) -> set[str]:
    """Returns the real tensors or arrays that these families stand for."""
    return {name for tensor in itertools.chain(*families) for name in tensor.covers}


def format_listing(tensors: Iterable[Tensor]) -> list[str]:
    """Returns sorted lines such as ``layer.{0-5}.query.weight [8, 8]``."""
    by_shape = group_by(tensors, lambda tensor: tensor.shape)
    lines = []
    for family in itertools.chain(*map(group_into_families, by_shape.values())):
        ranges = list(map(_format_numbers, find_varying_numbers(family).values()))
        lines.append(f"{format_family(family, family[0].name, ranges)} {list(family[0].shape)}")
    return sorted(lines)


def _format_numbers(numbers: Sequence[int]) -> str:
    is_range = max(numbers) - min(numbers) < len(set(numbers))
    return f"{{{min(numbers)}-{max(numbers)}}}" if is_range else str(set(numbers))
