"""Validates and applies ``rename``, ``skip``, ``transpose``, ``reshape`` and ``grow``.

``load`` uses them to translate the tensor names and layouts of a source to a model's.
``export(like=...)`` uses the same arguments for the reverse direction. ``grouping`` does the same
for ``stack`` and ``split``.
"""

import dataclasses
import math
import operator
import re
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

from jdml._checks import check_choice, is_int, refuse
from jdml.sharding.trees.unmatched_patterns import suggest_nearest_names
from jdml.weight_files.tensor_layout import Stored
from jdml.weights.grouping import Split, Stack, check_split, check_stack

Rename = Callable[[str], str | None] | Mapping[str, str | None]
NameSelector = str | Sequence[str] | Callable[[str], bool]
Transpose = str | Sequence[str] | Mapping[str, Sequence[int]]


@dataclasses.dataclass(frozen=True)
class TensorTranslation:
    """The options that map a source's tensors to a model's arrays; see :func:`jdml.load`."""

    rename: Rename | None
    skip: NameSelector | None
    transpose: Transpose | None
    reshape: NameSelector | None
    missing_ok: bool
    caller: str = "load"
    grow: NameSelector | None = None
    stack: Stack | None = None
    split: Split | None = None

    def __post_init__(self) -> None:
        caller, transpose = self.caller, self.transpose
        check_choice(caller, "missing_ok", self.missing_ok, (True, False))
        for option in ("rename", "skip", "stack", "split", "transpose"):
            _check_decided(caller, option, getattr(self, option))
        check_rename(caller, "rename", self.rename)
        has_orders = isinstance(transpose, Mapping) and all(
            map(_is_permutation, transpose.values())
        )
        if not (isinstance(transpose, str | list | tuple | None) or has_orders):
            refuse(caller, "transpose", transpose, "a pattern, or orders as in {'kernel': (1, 0)}")
        _check_patterns(caller, "transpose", transpose)
        check_names(caller, "skip", self.skip)
        check_names(caller, "reshape", self.reshape)
        check_names(caller, "grow", self.grow)
        check_stack(caller, self.stack)
        _check_patterns(caller, "stack", self.stack)
        check_split(caller, self.split)
        _check_patterns(caller, "split", self.split)

    def check_used(self, names: Sequence[str]) -> None:
        """Raises ``ValueError`` if a pattern selects none of these names."""
        hint = " Patterns see the names after rename=." if self.rename is not None else ""
        for option in ("skip", "stack", "split", "transpose", "reshape", "grow"):
            check_used(self.caller, option, getattr(self, option), names, hint)

    def translate_name(self, name: str) -> str | None:
        """Returns the model's name for a tensor of the source, or None to leave the tensor out."""
        return apply_rename(self.caller, self.rename, name)

    def skips(self, names: Sequence[str]) -> bool:
        """Checks whether ``skip`` selects any of a weight's names."""
        return selects(self.skip, names)

    def get_order(self, name: str, ndim: int) -> tuple[int, ...]:
        """Returns the ``np.transpose`` permutation for the tensor that the model calls ``name``."""
        for pattern in _get_patterns(self.transpose):
            if re.search(pattern, name):
                if isinstance(self.transpose, Mapping):
                    return tuple(self.transpose[pattern])
                return order_from_pytorch(ndim)
        return tuple(range(ndim))

    def specifies_order(self, name: str) -> bool:
        """Checks whether ``transpose`` selects this name, even if with the identity permutation."""
        return selects(_get_patterns(self.transpose), [name])

    def find_layout(
        self, old: str, shape: tuple[int, ...], name: str, wanted: tuple[int, ...]
    ) -> Stored | None:
        """Returns the layout in which the source's tensor ``old`` stores the array ``name``.

        The result is None if the options do not turn the tensor's ``shape`` into ``wanted``.
        """
        order = self.get_order(name, len(shape))
        return find_stored_layout(
            old, shape, order, wanted, may_split=selects(self.reshape, [name])
        )

    def find_grown_part(
        self, shape: tuple[int, ...], names: Sequence[str], wanted: tuple[int, ...]
    ) -> tuple[int, ...] | None:
        """Returns the shape of the part of a larger array that a tensor fills, if it may grow.

        ``names`` has the tensor's name in the model, and then any other names of a tied weight.
        """
        order = self.get_order(names[0], len(shape))
        if not (selects(self.grow, names) and len(order) == len(shape) == len(wanted)):
            return None
        part = tuple(shape[dim] for dim in order)
        return part if part != wanted and all(map(operator.le, part, wanted)) else None


def order_from_pytorch(ndim: int) -> tuple[int, ...]:
    """Returns the permutation from ``[out, in, *window]`` to ``[*window, in, out]``.

    For vectors and scalars, it is the identity.
    """
    return (*range(2, ndim), 1, 0) if ndim > 1 else tuple(range(ndim))


def find_stored_layout(
    name: str,
    shape: tuple[int, ...],
    order: tuple[int, ...],
    wanted: tuple[int, ...],
    may_split: bool,
) -> Stored | None:
    """Returns the layout that turns ``shape`` into ``wanted``, or None if there is none.

    The tensor is transposed by ``order``. If ``may_split`` is set, each dim may then be split into
    consecutive dims of ``wanted``, as from ``[in, out]`` to ``[in, heads, head_dim]``.
    """
    if len(order) != len(shape):
        return None
    if tuple(shape[dim] for dim in order) == wanted:
        return Stored(name, shape, order)
    if not may_split:
        return None
    # factors[dim] collects the consecutive sizes of `wanted` into which the stored dim splits.
    remaining, factors = list(wanted), [list[int]() for _ in shape]
    for dim in order:
        while remaining and (math.prod(factors[dim]) < shape[dim] or remaining[0] == 1):
            factors[dim].append(remaining.pop(0))
    if remaining or tuple(map(math.prod, factors)) != shape:
        return None
    # Expand the permutation, replacing each stored dim by the positions of its factors.
    split_order = [
        sum(map(len, factors[:dim])) + n for dim in order for n in range(len(factors[dim]))
    ]
    return Stored(name, tuple(map(tuple, factors)), tuple(split_order))


def apply_rename(caller: str, rename: Rename | None, name: str) -> str | None:
    """Applies ``rename``, a function or ``{pattern: replacement}``, to a name."""
    if not callable(rename):
        for pattern, replacement in (rename or {}).items():
            if replacement is not None:
                name = re.sub(pattern, replacement, name)
            elif re.search(pattern, name):
                return None
        return name
    new = rename(name)
    _check_decided(caller, "rename", {name: new})
    if not isinstance(new, str | None):
        raise ValueError(f"{caller}: {name!r} is renamed to {new!r}; expected a name or None.")
    return new


def apply_substitutions(table: Mapping[str, Any], name: str) -> str:
    """Applies each ``{pattern: replacement}`` to the name, in order."""
    for pattern, replacement in table.items():
        name = re.sub(pattern, replacement, name)
    return name


def selects(selection: NameSelector | None, names: Collection[str]) -> bool:
    """Checks whether the patterns or the predicate select any of the names."""
    if selection is None:
        return False
    if callable(selection):
        return any(map(selection, names))
    return any(re.search(pattern, name) for pattern in _get_patterns(selection) for name in names)


def check_rename(caller: str, option: str, given: Any) -> None:
    """Raises ``ValueError`` unless the argument is None or a :data:`Rename`."""
    allowed = str | None if option == "rename" else str
    is_table = isinstance(given, Mapping) and all(isinstance(x, allowed) for x in given.values())
    if not (given is None or callable(given) or is_table):
        refuse(caller, option, given, "a function of a name, or {pattern: replacement}")
    _check_patterns(caller, option, given)


def check_names(caller: str, option: str, given: Any) -> None:
    """Raises ``ValueError`` unless the argument is None or a :data:`NameSelector`."""
    if not (isinstance(given, str | list | tuple | None) or callable(given)):
        refuse(caller, option, given, "a pattern such as 'head|pool', a list, or a function")
    _check_patterns(caller, option, given)


def check_used(caller: str, option: str, given: Any, names: Sequence[str], hint: str = "") -> None:
    """Raises ``ValueError`` if a pattern of the argument selects none of these names."""
    for pattern in _get_patterns(given):
        if not selects(pattern, names):
            raise ValueError(
                f"{caller}: {option}={pattern!r} matches no weight; "
                f"{suggest_nearest_names(pattern, names)}, and a whole name is {names[0]!r}.{hint}"
            )


def _check_decided(caller: str, option: str, given: Any) -> None:
    """Refuses the ``...`` that a proposal has in place of a value that it cannot know."""
    table = given if isinstance(given, Mapping) else dict(enumerate(_get_patterns(given)))
    if undecided := [key for key, value in table.items() if value is ...]:
        raise ValueError(
            f"{caller}: {option}= still has ... at [{undecided[0]!r}], because names and shapes do "
            "not show the right value. Replace it as the comment in the proposal says."
        )


def _check_patterns(caller: str, option: str, given: Any) -> None:
    for pattern in _get_patterns(given):
        try:
            re.compile(pattern)
        except (re.error, TypeError) as error:
            refuse(caller, option, pattern, "a regular expression", str(error))


def _get_patterns(given: Any) -> list[str]:
    if isinstance(given, Mapping | list | tuple):
        return list(given)
    return [given] if isinstance(given, str) else []


def _is_permutation(x: Any) -> bool:
    return isinstance(x, Sequence) and all(map(is_int, x)) and sorted(x) == list(range(len(x)))
