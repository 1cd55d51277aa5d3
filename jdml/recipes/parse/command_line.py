"""Parses command-line arguments into overrides for a dataclass of options.

``known`` maps each option's path, such as ``("mesh", "fsdp")``, to its type hint. A group is a
nested dataclass, and a switch is a boolean flag.
"""

import re
from typing import Any

import yaml

from jdml.recipes.parse import fields, option_names
from jdml.recipes.parse.fields import Key, alternatives, group_of, spelled
from jdml.recipes.parse.overrides import TRUTH, Entry, Overrides, value_of
from jdml.recipes.parse.yaml_nodes import TAG

# Matches -x, --name and --name=value, but not the numbers -inf, -infinity and -nan.
_OPTION = re.compile(r"(?!-(inf|infinity|nan)$)--?[a-z][\w.-]*(=.*)?", re.IGNORECASE | re.DOTALL)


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


def read(line: list[str], known: dict[Key, Any]) -> Overrides:
    """Parses the arguments. If an option is repeated under the same name, the last value wins."""
    positional = [key for key, hint in known.items() if fields.is_positional(hint)]
    overrides: Overrides = {}
    leftover: list[str] = []
    for option, words in _split(line, known):
        name, equals, value = option.partition("=")
        words = ([value] if equals else []) + words
        if name:
            # A switch has a value if it is given with "=", or if a word such as "true" follows and
            # the command has no positional arguments.
            has_truth = bool(equals or (words and words[0].lower() in TRUTH and not positional))
            key, entry, words = _option(name, words, has_truth, known)
            option_names.check_same(entry, overrides.get(key))
            overrides[key] = entry
        leftover += words
    for key in positional:
        if leftover and key not in overrides:
            overrides[key], leftover = _entry(fields.typed(key, known[key]), leftover, known[key])
    if leftover:
        raise ValueError(f"{leftover[0]!r} belongs to no option; put text with spaces in quotes.")
    return overrides


def _split(words: list[str], known: dict[Key, Any]) -> list[tuple[str, list[str]]]:
    """Groups arguments as ``(option, following words)``, with ``""`` where no option precedes."""
    parts: list[tuple[str, list[str]]] = [("", [])]
    for number, word in enumerate(words):
        if word == "--":
            return [*parts, ("", words[number + 1 :])]
        group, colon, choice = word.partition(":")
        if _OPTION.fullmatch(word):
            parts.append((word, []))
        elif colon and group_of(known.get(option_names.key_of(group))):
            # An optional group as tyro selects it: model.rope-scaling:rope-scaling, or :None.
            parts += [(f"--{group}" + ("=None" if choice == "None" else ""), []), ("", [])]
        else:
            parts[-1][1].append(word)
    return parts


def _option(
    name: str, words: list[str], has_truth: bool, known: dict[Key, Any]
) -> tuple[Key, Entry, list[str]]:
    """Parses one option, and returns its key, its entry and the unconsumed words.

    ``has_truth`` indicates that a boolean flag is followed by an explicit value.
    """
    key = option_names.key_of(name)
    # --no-x turns off the switch x, unless an option is itself called no_x.
    switch = (*key[:-1], key[-1].removeprefix("no_"))
    if key not in known and fields.is_switch(known.get(switch)):
        return switch, Entry(False, f"--{spelled(*switch)}"), words
    key = option_names.resolved(key, known, "--")
    name, hint = f"--{spelled(*option_names.key_of(name))}", known[key]
    if words and type(None) in alternatives(hint):  # an optional switch has three values
        has_truth |= words[0].lower() in (*TRUTH, "none")
    if fields.is_switch(hint) and not has_truth:
        return key, Entry(True, name), words
    if group_of(hint) and not (type(None) in alternatives(hint) and words in ([], ["None"])):
        raise ValueError(f"{name} is a group of options; --help {spelled(*key)}. lists them.")
    if group_of(hint) and not words:
        return (*key, ""), Entry(None), words  # any entry inside a group switches it on
    return key, *_entry(name, words, hint)


def _entry(name: str, words: list[str], hint: Any) -> tuple[Entry, list[str]]:
    """Parses a value of type ``hint``, and returns its entry and the unconsumed words."""
    count = fields.num_words(hint)
    if count and not words:
        raise ValueError(f"{name} needs a value; write {name}=-x for one that begins with a dash.")
    # The shell has removed the quotes, so every word but None is text as it stands.
    nodes = [yaml.ScalarNode(TAG, x, style=None if x == "None" else "'") for x in words[:count]]
    try:
        value = value_of(nodes[0] if len(nodes) == 1 else yaml.SequenceNode(TAG, nodes), hint)
    except ValueError as error:
        raise ValueError(f"{name}: {error}") from None
    return Entry(value, name), words[len(nodes) :]
