"""Reads a command line into overrides for a dataclass of options, with tyro.

tyro gets the options as a flat dictionary, so that it returns only those that were given, and does
not create the dataclass, whose checks need the options of ``--config`` too. ``known`` maps each
option's path, such as ``("mesh", "fsdp")``, to its type hint.
"""

import contextlib
import io
import re
import sys
from types import GenericAlias
from typing import Annotated, Any, TypedDict, cast

import tyro

from jdml.recipes.parse import fields, option_names
from jdml.recipes.parse.fields import Key, is_inside, spelled
from jdml.recipes.parse.overrides import Entry, Overrides
from jdml.recipes.parse.values import TRUTH, value_of
from jdml.runtime.printable import printable


def take(words: list[str], *names: str) -> list[str]:
    """Removes each use of an option that has one value; returns the values, empty if missing."""
    values, index = [], 0
    while index < len(words) and words[index] != "--":
        name, equals, value = words[index].partition("=")
        if name not in names:
            index += 1
            continue
        del words[index]
        if not equals and words[index:] and not words[index].startswith("--"):
            value = words.pop(index)
        values.append(value)
    return values


def read(words: list[str], known: dict[Key, Any]) -> Overrides:
    """Parses the arguments. A repeated list grows; of another option, the last value wins."""
    keys = {f"--{name}": key for name, key in option_names.names_of(known).items()}
    keys |= {fields.typed(key, hint): key for key, hint in known.items()}
    hints = {name: known[key] for name, key in keys.items()}
    given, leftover = _split(_give_switches_values(words, known), hints)
    if leftover:
        if leftover[0].startswith("--"):
            option_names.resolve(leftover[0].partition("=")[0], known)
        raise ValueError(
            f"{leftover[0]!r} belongs to no option; put text with spaces in quotes, and -- before "
            "an argument that begins with a dash."
        )
    overrides: Overrides = {}
    for name, uses in given.items():
        entry = Entry(_convert(name, _join_uses(name, uses, hints[name]), hints[name]), name)
        option_names.check_same(entry, overrides.get(keys[name]))
        for key, other in overrides.items():
            if is_inside(key, keys[name]) or is_inside(keys[name], key):
                raise ValueError(f"{other.name} and {name} contradict each other; give one.")
        overrides[keys[name]] = entry
    return overrides


def _give_switches_values(words: list[str], known: dict[Key, Any]) -> list[str]:
    """Rewrites ``--best`` and ``--no-best``; tyro's own switches would refuse ``--best None``."""
    has_positionals = any(map(fields.is_positional, known.values()))
    end = words.index("--") if "--" in words else len(words)
    rewritten = words.copy()
    for index, word in enumerate(words[:end]):
        if not word.startswith("--"):
            continue
        key = option_names.key_of(word)
        switch = (*key[:-1], key[-1].removeprefix("no_"))
        following = "".join(words[index + 1 : index + 2]).lower()
        if fields.is_switch(known.get(key)):
            # After a switch with two values, "yes" may be a positional argument.
            may_have_value = fields.is_optional(known[key]) or not has_positionals
            if not (may_have_value and following in (*TRUTH, "none")):
                rewritten[index] = f"{word}=true"
        elif key not in known and fields.is_switch(known.get(switch)):
            rewritten[index] = f"--{spelled(*switch)}=false"
    return rewritten


def _split(words: list[str], hints: dict[str, Any]) -> tuple[dict[str, Any], list[str]]:
    """Returns the words of each use of each given option, and the words that belong to none."""
    # tyro takes time for each option that it knows, and a command has hundreds.
    mentioned = {spelled(word.partition("=")[0]) for word in words}
    kinds = {}
    for name, hint in hints.items():
        count = fields.num_words(hint)
        kind: Any = list[str] if count is None else GenericAlias(tuple, (str,) * count)
        if not name.startswith("--"):
            kinds[name] = Annotated[kind, tyro.conf.Positional]
        elif name in mentioned:
            flag = tyro.conf.arg(name=name[2:])
            kinds[name] = Annotated[list[kind], tyro.conf.UseAppendAction, flag]
    options = cast(Any, TypedDict)("options", kinds, total=False)
    no_uses: dict[str, Any] = {name: [] for name in kinds if name.startswith("--")}
    try:
        with contextlib.redirect_stderr(io.StringIO()) as message:
            found, leftover = tyro.cli(
                options, args=words, default=no_uses, return_unknown_args=True, add_help=False
            )
    except SystemExit as leaving:
        if not leaving.code:  # after --tyro-print-completion
            raise
        # All values are text, so tyro can only miss some. Its message is a box of several lines.
        name = next(iter(re.findall(r"--\w[\w.-]*", message.getvalue())), "An option")
        raise ValueError(
            f"{name} lacks a value; write one that begins with a dash after an equals sign."
        ) from None
    return {name: x if name in no_uses else [x] for name, x in found.items() if x}, leftover


def _join_uses(name: str, uses: list[Any], hint: Any) -> list[str]:
    """Returns the words of all uses of a list option, or else those of the last use."""
    if fields.is_path(hint) and not all(uses):  # as after an empty variable of the shell
        raise ValueError(f"{name} lacks a value; expected a path.")
    if fields.num_words(hint) is None:
        return [word for use in uses for word in use]
    if len(set(uses)) > 1:
        last = printable(" ".join(uses[-1]))
        print(f"{name} takes one value, so only the last one is used: {last}.", file=sys.stderr)
    return list(uses[-1])


def _convert(name: str, words: list[str], hint: Any) -> Any:
    if words == ["None"] and fields.is_optional(hint):
        return None
    if fields.group_of(hint):
        raise ValueError(f"{name} is a group of options; --help {name[2:]}. lists them.")
    try:
        return value_of(words, hint)
    except ValueError as error:
        raise ValueError(f"{name}: {error}") from None
