"""Inspects the type hints of option dataclasses, for validation, parsing and ``--help``.

``hint`` is a field's type hint.
"""

import dataclasses
import types
import typing
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated, Any, Literal, get_args, get_origin, get_type_hints

MAY_BE_PATH = object()
"""Annotates text that names a file or folder if there is one (``options.NameOrPath``)."""
POSITIONAL = "Positional"
"""Annotates an option that is given without its name, as ``tyro.conf.Positional`` does."""


@dataclasses.dataclass(frozen=True)
class AnyCase:
    """Annotates text that is converted to lower case, if it then matches ``pattern``."""

    pattern: str = ".*"


Key = tuple[str, ...]
"""An option's groups and its name: ``("schedule", "warmup_steps")``."""


def hints_of(kind: Any) -> dict[str, Any]:
    """The type of each option of a dataclass, with its annotations."""
    hints = get_type_hints(kind, include_extras=True)
    return {field.name: hints[field.name] for field in dataclasses.fields(kind) if field.init}


def options_of(kind: Any, prefix: Key = ()) -> dict[Key, Any]:
    """The type of every option and every group, also inside groups."""
    hints = {}
    for name, hint in hints_of(kind).items():
        hints[*prefix, name] = hint
        if group := group_of(hint):
            hints |= options_of(group, (*prefix, name))
    return hints


def defaults_of(kind: Any) -> dict[str, Any]:
    """The default of each option that has one. The dataclass is not created, nor checked."""
    defaults = {}
    for field in dataclasses.fields(kind):
        if field.default_factory is not dataclasses.MISSING:
            defaults[field.name] = field.default_factory()
        elif field.default is not dataclasses.MISSING:
            defaults[field.name] = field.default
    return defaults


def alternatives(hint: Any) -> list[Any]:
    """The members of a union, or the one type, without ``Annotated``."""
    if get_origin(hint) is Annotated:
        return alternatives(get_args(hint)[0])
    if get_origin(hint) in (typing.Union, types.UnionType):
        return [one for member in get_args(hint) for one in alternatives(member)]
    return [hint]


def types_of(hint: Any) -> list[Any]:
    """The alternatives other than None; text and paths are last, because they accept any word."""
    kinds = [kind for kind in alternatives(hint) if kind is not type(None)]
    return sorted(kinds, key=lambda kind: kind in (str, Path))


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
    """Returns the validators among a type's annotations, such as ``Within`` and ``Among``."""
    return tuple(one for one in annotations(hint) if hasattr(one, "refusal"))


def choices_of(hint: Any) -> list[str]:
    """The names that the ``Literal``s and ``Among``s in a type allow."""
    if get_origin(hint) is Literal:
        return list(map(str, get_args(hint)))
    inner = [name for one in get_args(hint) for name in choices_of(one)]
    return [*getattr(hint, "names", ()), *inner]


def is_switch(hint: Any) -> bool:
    return types_of(hint) == [bool]


def is_optional(hint: Any) -> bool:
    return type(None) in alternatives(hint)


def is_path(hint: Any) -> bool:
    """Whether a type is a path, text that may be one, or a list of these."""
    return hint is Path or hint is MAY_BE_PATH or any(map(is_path, get_args(hint)))


def is_positional(hint: Any) -> bool:
    return POSITIONAL in map(str, annotations(hint))


def is_inside(key: Key, group: Key) -> bool:
    return key != group and key[: len(group)] == group


def num_words(hint: Any) -> int | None:
    """The number of words that a value has on a command line; None for any number."""
    for kind in alternatives(hint):
        if get_origin(kind) in (tuple, list):
            is_fixed = get_origin(kind) is tuple and ... not in get_args(kind)
            return len(get_args(kind)) if is_fixed else None
    return 1


def is_plain(hint: Any) -> bool:
    """Whether a type has only the kinds of options that ``options.run`` lists, and no markers."""
    markers = {str(one) for one in annotations(hint) if type(one).__module__.startswith("tyro")}
    if markers - {POSITIONAL} or hasattr(group_of(hint), "__tyro_markers__"):
        return False
    kinds = types_of(hint)
    if group := group_of(hint):
        return len(kinds) == 1 and all(map(is_plain, hints_of(group).values()))
    for kind in kinds:
        if get_origin(kind) in (tuple, list):
            if any(group_of(item) or not is_plain(item) for item in get_args(kind)):
                return False
        elif kind not in (bool, int, float, str, Path, ...) and get_origin(kind) is not Literal:
            return False
    return True


def typed(key: Key, hint: Any) -> str:
    """Formats an option for messages: ``--schedule.peak``, or ``FOLDER`` if it is positional."""
    return spelled(*key).upper() if is_positional(hint) else f"--{spelled(*key)}"


def spelled(*names: str) -> str:
    """An option as the command line and the files spell it: ``schedule.warmup-steps``."""
    return ".".join(names).replace("_", "-")
