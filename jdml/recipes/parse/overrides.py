"""Merges the options of a command line and of config files, and creates their dataclass.

A ``Key`` is an option's path, such as ``("schedule", "peak")``.
"""

from typing import Any, NamedTuple

from jdml.recipes.parse import fields
from jdml.recipes.parse.fields import Key, group_of, is_inside, spelled


class Entry(NamedTuple):
    """One user-specified option.

    Attributes:
      value: The parsed value.
      name: The name that the user wrote, which may be an alias.
      place: ``FILE:LINE`` in a config file; empty for the command line.
      replaces: The earlier value that this entry overrides, if any.
    """

    value: Any
    name: str = ""
    place: str = ""
    replaces: Any = None


Overrides = dict[Key, Entry]


def merged(earlier: Overrides, later: Overrides) -> Overrides:
    """Merges overrides; ``later`` wins. Setting a group to None drops its earlier entries."""
    result = {key: x for key, x in earlier.items() if not any(is_inside(key, k) for k in later)}
    for key, entry in later.items():
        result[key] = entry._replace(replaces=result[key].value) if key in result else entry
    return result


def created(kind: Any, default: Any, given: Overrides, prefix: Key = ()) -> Any:
    """Instantiates ``kind`` from ``given``, falling back to ``default`` or the field defaults."""
    values = {}
    defaults = fields.defaults_of(kind) if default is None else vars(default)
    for name, hint in fields.hints_of(kind).items():
        key, group = (*prefix, name), group_of(hint)
        values[name] = given[key].value if key in given else defaults.get(name)
        is_missing = key not in given and name not in defaults
        if group and (is_missing or any(is_inside(one, key) for one in given)):
            values[name] = created(group, values[name], given, key)
        elif is_missing:
            raise ValueError(f"{fields.typed(key, hint)} is required.")
    try:
        return (kind if default is None else type(default))(**values)
    except ValueError as error:
        # If the message starts with an option, prefix the FILE:LINE that set it, if any. Otherwise
        # prefix the group.
        name, line = str(error).partition(" ")[0].rstrip(":"), str(error)
        if prefix and not name.startswith("--"):
            line = f"{spelled(*prefix)}: {line}"
        place = next((x.place for key, x in given.items() if name == f"--{spelled(*key)}"), "")
        raise ValueError(f"{place}: {line}" if place else line) from None
