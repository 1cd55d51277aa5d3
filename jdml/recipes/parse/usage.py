"""The text of ``--help``: the main options, those that mention a word, or all in sections.

The text is generated from a dataclass of options. Field docstrings describe the options, and the
docstrings of base classes and nested dataclasses become section headings.
"""

import ast
import dataclasses
import functools
import inspect
import itertools
import re
import shutil
import textwrap
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Literal, NamedTuple, get_args, get_origin

from jdml.recipes.parse import fields, option_names
from jdml.recipes.parse.fields import Key, group_of, spelled
from jdml.recipes.parse.overrides import Overrides
from jdml.recipes.parse.unset import is_unset

_COLUMN = 30
_TOPICS = "parallel, method, checkpoint, islands, privacy"
_NAMES = {int: "N", float: "X", str: "TEXT", Path: "PATH"}


class _Row(NamedTuple):
    section: str
    option: str
    about: str
    key: Key = ()


def help_text(kind: Any, default: Any, given: Overrides, prog: str, word: str) -> str:
    """Returns the help of a command.

    Args:
      kind: The dataclass of the command's options.
      default: An instance that supplies the defaults, or None for the fields' defaults.
      given: The user's values, which are shown as defaults.
      prog: The command's name in the usage line.
      word: Empty for the main options (all, if ``kind`` names none), ``"all"``, or a search term.
    """
    width = min(max(shutil.get_terminal_size((100, 24)).columns, 60), 110)
    rows = list(_rows(kind, default, given))
    positional = "".join(f" {row.option}" for row in rows if row.option[0].isupper())
    lines = [f"usage: {prog}{positional} [OPTIONS]"]
    if word not in ("", "all"):
        word = spelled(word.lstrip("-").lower())
        rows = [row for row in rows if word in spelled(" ".join(row[:3]).lower())]
        lines += [] if rows else ["", f"No option mentions {word}."]
    else:
        lines += ["", textwrap.fill(summary(kind), width)]
        builtin_rows = [
            _Row("", "--config FILE", "YAML file with options; the command line overrides it."),
            _Row("", "--help WORD", "The options that mention a word."),
        ]
        if not word and (main := getattr(kind, "main_options", ())):
            by_key = {row.key: row._replace(section="") for row in rows}
            builtin_rows[-1] = builtin_rows[-1]._replace(
                about=f"The options that mention a word: {_TOPICS}, …"
            )
            builtin_rows.append(_Row("", "--help all", f"All {len(rows)} options."))
            rows = [*(by_key[option_names.key_of(name)] for name in main), *builtin_rows]
        else:
            rows = [*builtin_rows, *rows]
    for section in dict.fromkeys(row.section for row in rows):
        lines += ["", *textwrap.wrap(section, width)]
        for row in (row for row in rows if row.section == section):
            about = textwrap.wrap(row.about, width - _COLUMN, break_on_hyphens=False)
            fits = about and len(row.option) + 4 <= _COLUMN
            lines.append(f"  {row.option:{_COLUMN - 2}}{about.pop(0) if fits else ''}".rstrip())
            lines += [" " * _COLUMN + line for line in about]
    return "\n".join(lines)


def _rows(kind: Any, default: Any, given: Overrides, prefix: Key = ()) -> Iterator[_Row]:
    """Yields a help entry per option, recursing into nested dataclasses; ``prefix`` is the path."""
    defaults = fields.defaults_of(kind) if default is None else vars(default)
    owners: list[Any] = list(filter(dataclasses.is_dataclass, kind.__mro__))
    for name, hint in fields.hints_of(kind).items():
        key = (*prefix, name)
        value = given[key].value if key in given else defaults.get(name)
        if group := group_of(hint):
            yield from _rows(group, value, given, key)
            continue
        # A subclass that only gives an option another default leaves it in its section.
        documented_in = next((owner for owner in owners if name in _descriptions(owner)), kind)
        section = "" if documented_in is kind else summary(documented_in)
        if prefix:
            section = f"--{spelled(*prefix)}.*  {summary(kind)}"
        option, about = fields.typed(key, hint), [_descriptions(documented_in).get(name, "")]
        if fields.is_switch(hint):
            option = f"--{spelled(*prefix, '[no-]' + name)}"
        elif len(choices := _value(hint)) > 32:
            option += f" NAME{' …' * choices.endswith('…')}"
            about.append(f"One of {choices.removesuffix(' …').replace('|', ', ')}.")
        elif not fields.is_positional(hint):
            option += f" {choices}"
        if aliases := [f"--{x}" for x, own in option_names.ALIASES.items() if spelled(*key) in own]:
            if prefix:  # List a nested option under its first alias, which is better known.
                own_name, _, kind_of_value = option.partition(" ")
                option, aliases = f"{aliases[0]} {kind_of_value}", [*aliases[1:], own_name]
            about.append(f"Also {', '.join(aliases)}.")
        yield _Row(section, option, " ".join(filter(None, [*about, _default(value)])), key)


def _value(hint: Any) -> str:
    """Returns the placeholder for a value of this type, such as ``N``, ``a|b`` or ``PATH …``."""
    choices = fields.choices_of(hint)
    words: list[str] = []
    for kind in fields.types_of(hint):
        if get_origin(kind) is Literal:
            words += fields.choices_of(kind)
        elif get_origin(kind) in (tuple, list):
            inner = ["|".join(choices) or _value(one) for one in get_args(kind) if one is not ...]
            words.append(" ".join(inner) + " …" * (fields.num_words(kind) is None))
        else:
            words += choices if kind is str and choices else [_NAMES.get(kind, "True|False")]
    return "|".join(words)


def _default(value: Any) -> str:
    """Formats a default as ``[value]``; returns an empty string if it is unset."""
    if isinstance(value, bool):
        return f"[{'on' if value else 'off'}]"
    values = value if isinstance(value, tuple | list) else (value,)
    words = [f"{x:g}" if isinstance(x, float) else str(x) for x in values if not is_unset(x)]
    return f"[{' '.join(repr(x) if ' ' in x or not x else x for x in words)}]" if words else ""


def summary(kind: Any) -> str:
    """The first paragraph of a dataclass's own docstring."""
    doc = kind.__doc__ or ""
    # A dataclass without a docstring gets its signature as __doc__.
    return "" if doc.startswith(f"{kind.__name__}(") else _sentences(doc.split("\n\n")[0])


def _sentences(text: str) -> str:
    """Joins a docstring into one line, and strips double backticks and the quotes inside them."""
    return re.sub(r'``"?|"``', "", " ".join(text.split()))


@functools.cache
def _descriptions(owner: Any) -> dict[str, str]:
    """The string below each option of a class, or its entry in the class's ``Args:``."""
    descriptions: dict[str, str] = {}
    entries = inspect.cleandoc(owner.__doc__ or "").partition("Args:\n")[2].split("\n\n")[0]
    # Matches "  name, other: text" and its further indented continuation lines.
    for names, about in re.findall(r"^  (\w[\w, ]*): (.*(?:\n    .*)*)", entries, re.MULTILINE):
        descriptions |= dict.fromkeys(names.split(", "), _sentences(about))
    try:
        source: Any = ast.parse(textwrap.dedent(inspect.getsource(owner))).body[0]
    except OSError, TypeError:  # no source, as in a notebook
        return descriptions
    for pair in itertools.pairwise(source.body):
        match pair:
            case ast.AnnAssign(target=ast.Name(id=name)), ast.Expr(value=ast.Constant(value=text)):
                descriptions[name] = _sentences(str(text))
    return descriptions
