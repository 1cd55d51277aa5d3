"""Converts values from the command line and from config files into a dataclass of options.

Both sources supply text as YAML nodes, whose meaning the type of the option decides. YAML's own
rules would make ``1e-3`` a string, ``no`` a boolean and ``010`` the number 8.

``kind`` is a type, and ``hint`` a field's type hint. A *group* is a nested dataclass of options,
and a ``Key`` is an option's path, such as ``("schedule", "peak")``.
"""

import contextlib
import decimal
import re
from collections.abc import Collection
from pathlib import Path
from typing import Annotated, Any, Literal, NamedTuple, get_args, get_origin

import yaml

from jdml.recipes.parse import fields, yaml_nodes
from jdml.recipes.parse.fields import Key, alternatives, group_of, is_inside, spelled

TRUTH = {"true": True, "yes": True, "on": True, "false": False, "no": False, "off": False}
NULL = ("", "~", "null", "Null", "NULL", "None")
_EXPECTED = {bool: "true or false", int: "a whole number", float: "a number", str: "text"}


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


def value_of(node: Any, hint: Any) -> Any:
    """Converts a YAML node to the first type in the union ``hint`` that accepts it."""
    if not node.tag.startswith(yaml_nodes.TAG) or "python/" in node.tag:
        raise ValueError(f"the tag {node.tag} is not supported; write the value itself.")
    # Try str and Path last, because they accept any text.
    kinds = sorted(alternatives(hint), key=lambda kind: kind in (str, Path))
    optional = type(None) in kinds
    # `word` is the text of an unquoted scalar. Only such text can mean None: the spellings in NULL
    # do so at once, but "none" only if no other type accepts it.
    word = node.value if isinstance(node, yaml.ScalarNode) and not node.style else None
    if word in NULL and optional:
        return None
    if word in NULL and word != "None":
        raise ValueError(f"has no value; expected {_expected(kinds)}, or remove the line.")
    for kind in kinds:
        if get_origin(kind) in (tuple, list) and not (optional and word == "none"):
            return _sequence(node, kind, fields.rules(hint))
        if not isinstance(node, yaml.ScalarNode):
            continue
        if kind in (str, Path):
            is_ambiguous = (word or "").lower() in TRUTH or (word == "none" and kind is str)
            choice = _find_choice(node.value, hint)
            if choice is not None:
                return kind(choice)
            if optional and is_ambiguous:
                raise ValueError(
                    f"{word} could be a name or a switch; write null for no value, or '{word}' "
                    "in quotes for this text."
                )
            is_path = kind is Path or fields.MAY_BE_PATH in fields.annotations(hint)
            return kind(yaml_nodes.text_of(node, is_path=is_path))
        with contextlib.suppress(LookupError, ValueError, ArithmeticError):
            return _scalar(node.value, kind)
    if optional and (word or "").lower() == "none":
        return None
    raise ValueError(f"expected {_expected(kinds)}, got {yaml_nodes.shown(node)}.")


def _sequence(node: Any, kind: Any, rules: tuple[Any, ...]) -> Any:
    """Converts a node to the list or tuple type ``kind``; a scalar counts as one item.

    ``rules`` hold for every item, and may list its choices.
    """
    items = node.value if isinstance(node, yaml.SequenceNode) else [node]
    hints = get_args(kind)
    if fields.num_words(kind) is None:
        # A command line has no brackets: it gives pairs as 1 2 3 4.
        if (n := fields.num_words(hints[0]) or 1) > 1 and all(x.id == "scalar" for x in items):
            items = [yaml.SequenceNode(node.tag, items[i : i + n]) for i in range(0, len(items), n)]
        hints = hints[:1] * len(items)
    if len(hints) != len(items):
        raise ValueError(f"expected {len(hints)} values, got {len(items)}.")
    if rules:
        hints = tuple(Annotated[hint, *rules] for hint in hints)
    return get_origin(kind)(map(value_of, items, hints))


def _scalar(text: str, kind: Any) -> Any:
    if get_origin(kind) is Literal:
        choices = {str(choice): choice for choice in get_args(kind)}
        return choices[_spell_like(text, choices)]
    if kind is bool:
        return TRUTH[text.lower()]
    if kind is float:
        return float(text)
    # Decimal reads 1e3 exactly; the digits of 1e999999 would take minutes.
    if kind is int and (x := decimal.Decimal(text)).adjusted() < 100 and x == x.to_integral_value():
        return int(x)
    raise LookupError(kind)


def _find_choice(text: str, hint: Any) -> str | None:
    """Returns the choice that ``text`` names, if any, in the spelling that a run stores."""
    for annotation in fields.annotations(hint):
        if isinstance(annotation, fields.AnyCase) and re.fullmatch(annotation.pattern, text, re.I):
            return text.lower()
    names = fields.names_among(hint)
    name = _spell_like(text, names)
    return name if name in names else None


def _spell_like(text: str, choices: Collection[str]) -> str:
    """Returns the only choice that equals ``text`` in any letter case, or else ``text``."""
    matches = {choice for choice in choices if choice.lower() == text.lower()}
    return matches.pop() if len(matches) == 1 else text


def _expected(kinds: list[Any]) -> str:
    words: list[str] = []
    for kind in kinds:
        if get_origin(kind) is Literal:
            words += map(str, get_args(kind))
        elif kind is not type(None):
            words.append(_EXPECTED.get(kind, "a path" if kind is Path else "a list"))
    return " or ".join(words) if len(words) < 3 else f"one of {', '.join(words)}"
