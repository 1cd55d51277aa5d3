"""What the types of a dataclass of options say; shared by the checks, the files and the help."""

import dataclasses
import types
import typing
from collections.abc import Iterator
from typing import Annotated, Any, get_args, get_origin, get_type_hints

MAY_BE_PATH = object()
"""Annotates text that names a file or folder if there is one (``options.NameOrPath``)."""


def hints_of(kind: Any) -> dict[str, Any]:
    """The type of each option of a dataclass, with its annotations."""
    hints = get_type_hints(kind, include_extras=True)
    return {field.name: hints[field.name] for field in dataclasses.fields(kind) if field.init}


def defaults_of(kind: Any) -> dict[str, Any]:
    """The default of each option that has one. The dataclass is not created, nor checked."""
    found = {}
    for field in dataclasses.fields(kind):
        if field.default_factory is not dataclasses.MISSING:
            found[field.name] = field.default_factory()
        elif field.default is not dataclasses.MISSING:
            found[field.name] = field.default
    return found


def alternatives(hint: Any) -> list[Any]:
    """The members of a union, or the one type, without ``Annotated``."""
    if get_origin(hint) is Annotated:
        return alternatives(get_args(hint)[0])
    if get_origin(hint) in (typing.Union, types.UnionType):
        return [one for member in get_args(hint) for one in alternatives(member)]
    return [hint]


def group_of(hint: Any) -> Any:
    """The dataclass of a group of options, such as ``--mesh.*``; None for a single option."""
    return next(filter(dataclasses.is_dataclass, alternatives(hint)), None)


def annotations(hint: Any) -> Iterator[Any]:
    """The annotations in every ``Annotated`` of a type, including nested ones."""
    if get_origin(hint) is Annotated:
        hint, *own = get_args(hint)
        yield from own
    for inner in get_args(hint):
        yield from annotations(inner)


def rules(hint: Any) -> tuple[Any, ...]:
    """The annotations that can refuse a value."""
    return tuple(one for one in annotations(hint) if hasattr(one, "refusal"))


def names_among(hint: Any) -> list[str]:
    """The names that an ``Among`` in the type allows."""
    return [name for rule in rules(hint) for name in getattr(rule, "names", ())]


def spelled(*names: str) -> str:
    """An option as the command line and the files spell it: ``schedule.warmup-steps``."""
    return ".".join(names).replace("_", "-")
