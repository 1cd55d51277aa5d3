"""Distinguishes an option's default from the same value given explicitly by the user.

Defaults are instances of marker subclasses of int, float and str, so other code can read them as
ordinary values. An option that is None or an :func:`auto_default` is *unset*: the command may
choose it from the data, model and devices. :func:`unset_options` lists these options for the
resolver. A :func:`fixed_default` is not chosen that way, but still shows that the user omitted the
option.
"""

import dataclasses
from collections.abc import Iterator
from typing import Any


class _LeftOut:
    """Marker of an omitted option. It survives ``dataclasses.replace``, ``copy`` and ``pickle``."""


class _Open(_LeftOut):
    """Marker of a default that the command may replace."""


class _OpenInt(int, _Open): ...


class _OpenFloat(float, _Open): ...


class _OpenStr(str, _Open): ...


class _FixedInt(int, _LeftOut): ...


class _FixedFloat(float, _LeftOut): ...


class _FixedStr(str, _LeftOut): ...


def auto_default[T: int | float | str](value: T) -> T:
    """The default of an option: equal to ``value``, but :func:`is_unset` holds for it."""
    kinds: dict[type, Any] = {int: _OpenInt, float: _OpenFloat, str: _OpenStr}
    return kinds[type(as_given(value))](value)


def fixed_default[T: int | float | str](value: T) -> T:
    """Marks a default that is replaced only when joining a multi-island job with another value."""
    kinds: dict[type, Any] = {int: _FixedInt, float: _FixedFloat, str: _FixedStr}
    return kinds[type(value)](value)


def is_left_out(value: object) -> bool:
    """Whether an option is unset, or has its :func:`fixed_default`."""
    return value is None or isinstance(value, _LeftOut)


def is_unset(value: object) -> bool:
    """Checks whether a value is None or an :func:`auto_default`."""
    return value is None or isinstance(value, _Open)


def as_given(value: Any) -> Any:
    """Removes any default marker, so that the value counts as user-specified."""
    return type(value).__bases__[0](value) if isinstance(value, _LeftOut) else value


def unset_options(options: Any, prefix: str = "") -> Iterator[str]:
    """The paths of the unset options, such as ``schedule.peak``."""
    for name, value in vars(options).items():
        if dataclasses.is_dataclass(value):
            yield from unset_options(value, f"{prefix}{name}.")
        # A user may also request the automatic choice: "auto", or 0 for tensor parallelism.
        elif is_unset(value) or value == "auto" or (prefix + name, value) == ("mesh.model", 0):
            yield prefix + name
