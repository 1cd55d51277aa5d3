"""Validates ``stack`` and ``split``, and applies them to names.

With ``stack="layers"``, the tensor ``layers/3/up/kernel`` is a layer of the array
``layers/up/kernel``. With ``split={"qkv": ["q", "k", "v"]}``, ``attention/qkv/kernel`` consists of
``attention/q/kernel`` and two more parts, whichever side has the fused name.
"""

import re
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, NamedTuple

from jdml._checks import is_int, refuse

Stack = str | Sequence[str] | Mapping[str, int]
Split = Mapping[str, Sequence[str]]

_SEPARATOR = re.compile(r"[./]|$")
_NUMBER = re.compile(r"([0-9]+)([./]|$)")


class StackedAxis(NamedTuple):
    """A dim along which an array stacks tensors.

    Attributes:
      pattern: The entry of ``stack``.
      prefix: The start of the array's name, after which the tensors' names have their number.
      dim: The dim, which may be negative.
    """

    pattern: str
    prefix: str
    dim: int


class NumberedName(NamedTuple):
    """A tensor's name, taken apart into the name of a stacked array and a number for each axis."""

    name: str
    axes: tuple[StackedAxis, ...]
    numbers: tuple[int, ...]


class FusedName(NamedTuple):
    """The entry of ``split`` for a name, the names of its parts, and how often they alternate."""

    pattern: str
    parts: tuple[str, ...]
    num_groups: int


def remove_numbers(stack: Stack | None, name: str) -> NumberedName:
    """Removes the number that follows each pattern of ``stack``."""
    found: dict[int, tuple[str, re.Match[str]]] = {}
    for pattern in [stack] if isinstance(stack, str) else stack or ():
        starts = (_find_next_key(name, match.end()) for match in re.finditer(pattern, name))
        if number := next(filter(None, (_NUMBER.match(name, x) for x in starts)), None):
            found.setdefault(number.start(), (pattern, number))
    axes, numbers = list[StackedAxis](), list[int]()
    prefix, end = "", 0
    for start, (pattern, number) in sorted(found.items()):
        prefix += name[end:start]
        dim = stack[pattern] if isinstance(stack, Mapping) else len(axes)
        axes.append(StackedAxis(pattern, prefix, dim))
        numbers.append(int(number[1]))
        end = number.end()
    ends_in_number = bool(found) and end == len(name)
    rest = prefix[:-1] if ends_in_number else prefix + name[end:]
    return NumberedName(rest, tuple(axes), tuple(numbers))


def insert_numbers(name: str, axes: Sequence[StackedAxis], numbers: Sequence[object]) -> str:
    """Returns the name of one layer of an array; the inverse of :func:`remove_numbers`."""
    for axis, number in reversed(list(zip(axes, numbers, strict=True))):
        rest = name[len(axis.prefix) :]
        separator = (axis.prefix[-1:] or "/") if rest else ""
        name = f"{axis.prefix}{number}{separator}{rest}"
    return name


def find_parts(split: Split | None, name: str) -> FusedName | None:
    """Returns the parts of a name by the first entry of ``split`` that matches it, if any."""
    for pattern, replacements in (split or {}).items():
        if re.search(pattern, name):
            distinct = dict.fromkeys(replacements)
            parts = tuple(re.sub(pattern, replacement, name) for replacement in distinct)
            return FusedName(pattern, parts, len(replacements) // len(distinct))
    return None


def make_array_finder(
    stack: Stack | None, split: Split | None, arrays: Collection[str]
) -> Callable[[str], str | None]:
    """Returns a function from a tensor's name to the name of an array that it fills, if any."""
    joined: dict[str, str] = {}
    for array in arrays:
        if fused := find_parts(split, array):
            joined |= dict.fromkeys(fused.parts, array)

    def find_array(name: str) -> str | None:
        for candidate in (name, remove_numbers(stack, name).name):
            fused = find_parts(split, candidate)
            for array in (candidate, joined.get(candidate), *(fused.parts if fused else ())):
                if array in arrays:
                    return array
        return None

    return find_array


def check_stack(caller: str, given: Any) -> None:
    """Raises ``ValueError`` unless the argument is None or a :data:`Stack`."""
    has_dims = isinstance(given, Mapping) and all(map(is_int, given.values()))
    if not (isinstance(given, str | list | tuple | None) or has_dims):
        refuse(caller, "stack", given, "a pattern such as 'layers', a list, or {pattern: dim}")


def check_split(caller: str, given: Any) -> None:
    """Raises ``ValueError`` unless the argument is None or a :data:`Split`."""
    is_table = isinstance(given, Mapping) and all(map(_lists_parts, given.values()))
    if not (given is None or is_table):
        expected = "{pattern: parts}, as in {'qkv': ['q', 'k', 'v']}, or with that list repeated"
        refuse(caller, "split", given, expected)


def _lists_parts(given: Any) -> bool:
    if not (isinstance(given, list | tuple) and all(isinstance(part, str) for part in given)):
        return False
    distinct = list(dict.fromkeys(given))
    return len(distinct) > 1 and distinct * (len(given) // len(distinct)) == list(given)


def _find_next_key(name: str, position: int) -> int:
    """Returns the start of the first key of a name that begins at or after ``position``."""
    if position == 0:
        return 0
    separator = _SEPARATOR.search(name, position - 1)
    assert separator is not None
    return separator.end()
