"""Resolves aliases of command-line options, and suggests alternatives for unknown names."""

import difflib
from collections.abc import Collection

from jdml.recipes.parse.fields import Key, spelled
from jdml.recipes.parse.overrides import Entry

ALIASES = {
    "learning-rate": ("schedule.peak",),
    "lr": ("schedule.peak", "learning-rate"),
    "batch-size": ("batch",),
    "max-length": ("seq-len", "seq"),
    "output-dir": ("out",),
}
"""Each name stands for the first of these options that a command has."""


def key_of(name: str) -> Key:
    return tuple(name.removeprefix("--").replace("-", "_").split("."))


def names_of(known: Collection[Key]) -> dict[str, Key]:
    """Returns the option that each name and each alias stands for."""
    names = {spelled(*key): key for key in known}
    for alias, targets in ALIASES.items():
        if keys := [key for key in map(key_of, targets) if key in known]:
            names.setdefault(alias, keys[0])
    return names


def resolve(name: str, known: Collection[Key]) -> Key:
    """Returns the option that a name stands for, with or without ``--``.

    Raises:
      ValueError: the option is unknown. The message suggests the closest one.
    """
    names = names_of(known)
    given = spelled(*key_of(name))
    if given in names:
        return names[given]
    # Match the last component first, in case the group was omitted or wrongly indented.
    last = given.split(".")[-1].lower()
    nearest = [one for one in names if one.split(".")[-1] == last][:3]
    nearest = nearest or difflib.get_close_matches(given.lower(), names, n=1)
    dashes = "--" if name.startswith("--") else ""
    guesses = " or ".join(dashes + one for one in nearest)
    advice = f"perhaps you meant {guesses}" if nearest else "see --help all"
    raise ValueError(f"{dashes}{given} is not an option; {advice}.")


def check_same(entry: Entry, earlier: Entry | None) -> None:
    """Raises a ``ValueError`` if two names of one option have different values."""
    if earlier and earlier.name != entry.name and earlier.value != entry.value:
        raise ValueError(
            f"{earlier.name} {earlier.value} and {entry.name} {entry.value} are the same option; "
            "give one of them."
        )
