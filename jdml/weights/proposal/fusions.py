"""Guesses which tensors of one side, the source or the model, the other side has fused.

Their names give them away, such as ``q_proj``, ``k_proj`` and ``v_proj``. The rest of the proposal
then sees them as one tensor, which it pairs like any other.
"""

import re
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

from jdml.weights.assembly import without_dims
from jdml.weights.proposal.modules import TensorType, TensorTypes, split_name

_KINDS = {
    "qkv": (("q", "k", "v"), ("wq", "wk", "wv"), ("query", "key", "value")),
    "gate_up": (("gate", "up"), ("w1", "w3"), ("wi_0", "wi_1")),
}
"""The usual name of each kind of fused tensor, and the words for its parts, in their order."""


class PartGroup(NamedTuple):
    """Tensors that the other side has fused.

    Attributes:
      name: A name for the fused tensor.
      parts: The names of the parts.
      word: The word in ``name`` that stands for all parts, or the user's pattern.
      words: What the parts' names have instead.
    """

    name: str
    parts: Sequence[str]
    word: str
    words: Sequence[str]


def guess_groups(side: TensorTypes, other: TensorTypes) -> Iterator[PartGroup]:
    """Yields the groups of those kinds that the other side does not also keep apart."""
    for kind in _KINDS:
        if not any(_find_groups(other, kind)):
            yield from _find_groups(side, kind)


def find_fused_type(
    group: PartGroup, side: TensorTypes, fits: Callable[[TensorType], bool]
) -> TensorType | None:
    """Returns the type of the concatenated parts for which the other side has a tensor, if any."""
    shapes = [side[part].shape for part in group.parts]
    dims = list(range(len(shapes[0])))
    # Square parts fit in either dim. The outputs come first only in PyTorch's and Equinox's layout.
    if split_name(group.name).ending != "weight":
        dims = dims[1:] + dims[:1]
    for dim in dims:
        if len({(len(shape), without_dims(shape, [dim])) for shape in shapes}) > 1:
            continue
        fused_shape = list(shapes[0])
        fused_shape[dim] = sum(shape[dim] for shape in shapes)
        fused = side[group.parts[0]]._replace(shape=tuple(fused_shape))
        if fits(fused):
            return fused
    return None


def _find_groups(side: TensorTypes, kind: str) -> Iterator[PartGroup]:
    for words in _KINDS[kind]:
        first_word = re.compile(rf"(?<![a-z]){words[0]}(?![a-z0-9])")
        for name in side:
            for match in first_word.finditer(name):
                before, after = name[: match.start()], name[match.end() :]
                parts = [before + word + after for word in words]
                if all(part in side for part in parts) and before + kind + after not in side:
                    yield PartGroup(before + kind + after, parts, kind, words)
