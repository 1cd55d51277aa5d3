"""The text of ``--help``: a section for each dataclass of options, in the order of its source."""

import ast
import dataclasses
import inspect
import itertools
import re
import shutil
import textwrap
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Literal, NamedTuple, get_args, get_origin

from tyro import conf

from jdml.recipes import fields
from jdml.recipes.fields import alternatives, group_of, hints_of, spelled

_COLUMN = 30
_LONG_GROUP, _FIRST = 24, 8  # of a longer group only the first options are described
_NAMES = {int: "N", float: "X", str: "TEXT", Path: "PATH"}


class _Row(NamedTuple):
    section: str
    option: str
    about: str
    after_gap: bool = False


def help_text(kind: Any, default: Any, prog: str, words: list[str]) -> str:
    """The help of a command; with ``words``, only the options that mention one of them."""
    width = min(max(shutil.get_terminal_size((100, 24)).columns, 60), 110)
    rows = list(_rows(kind, default))
    positional = "".join(f" {row.option}" for row in rows if row.option[0].isupper())
    lines = [f"usage: {prog}{positional} [OPTIONS]"]
    if words:
        pattern = re.compile("|".join(re.escape(word.lstrip("-")) for word in words), re.IGNORECASE)
        rows = [row._replace(after_gap=False) for row in rows if pattern.search(" ".join(row[:3]))]
        lines += [] if rows else ["", f"No option mentions {' or '.join(words)}."]
    else:
        lines += ["", textwrap.fill(_summary(kind), width)]
        about_file = "YAML file with options; the command line overrides it."
        rows = [
            _Row("", "--config FILE", about_file),
            _Row("", "--help [WORD]", "This text; with a word, only the options that mention it."),
            *rows,
        ]
    for section in dict.fromkeys(row.section for row in rows):
        lines += ["", *textwrap.wrap(section, width)]
        own = [row for row in rows if row.section == section]
        is_long = section.startswith("--") and len(own) > _LONG_GROUP and not words
        for number, row in enumerate(own[:_FIRST] if is_long else own):
            lines += [""] * (row.after_gap and number > 0) + _lines(row, width)
        if is_long:
            group = section[2:].partition("*")[0]
            names = ", ".join(row.option.split()[0].rpartition(".")[2] for row in own[_FIRST:])
            about = f"--help {group} also describes {names.replace('[no-]', '')}."
            lines += _lines(_Row(section, "…", about), width)
    return "\n".join(lines)


def _lines(row: _Row, width: int) -> list[str]:
    about = textwrap.wrap(row.about, width - _COLUMN, break_on_hyphens=False)
    lines = [" " * _COLUMN + line for line in about]
    if lines and len(row.option) + 4 <= _COLUMN:
        return [f"  {row.option}".ljust(_COLUMN) + about[0], *lines[1:]]
    return [f"  {row.option}", *lines]


def _rows(kind: Any, default: Any, prefix: tuple[str, ...] = ()) -> Iterator[_Row]:
    """The command's own options first, then those of its base classes, then its groups."""
    values = fields.defaults_of(kind) if default is None else vars(default)
    hints, groups = hints_of(kind), []
    owners = {owner: _described(owner) for owner in kind.__mro__ if dataclasses.is_dataclass(owner)}
    for owner in [kind, *reversed(list(owners)[1:])]:
        section = "" if owner is kind else _summary(owner)
        if prefix:
            section = f"--{spelled(*prefix)}.*  {_summary(kind)}"
        for name, (about, after_gap) in owners[owner].items():
            # A subclass that only gives an option another default leaves it in its section.
            declaring = [one for one in owners if name in owners[one]]
            home = next((one for one in declaring if owners[one][name][0]), declaring[0])
            hint = hints.get(name)
            if owner is not home or hint is None or conf.Suppress in fields.annotations(hint):
                continue
            key, group = (*prefix, name), group_of(hint)
            if group is None:
                option, choices = _option(key, hint)
                text = " ".join(filter(None, (about, choices, _default(values.get(name)))))
                yield _Row(section, option, text, after_gap)
            elif type(None) in alternatives(hint):
                inner = ", ".join(map(spelled, hints_of(group)))
                yield _Row(section, spelled(*key), f"{about} In --config, a group of {inner}.")
            else:
                groups.append(_rows(group, values.get(name), key))
    yield from itertools.chain(*groups)


def _option(key: tuple[str, ...], hint: Any) -> tuple[str, str]:
    """How an option is typed, and its choices if they are too many to be shown there."""
    if conf.Positional in fields.annotations(hint):
        return spelled(*key).upper(), ""
    if alternatives(hint) == [bool]:
        return f"--{spelled(*key[:-1], '[no-]' + key[-1])}", ""
    value = _value(hint)
    if len(value) > 32:
        choices = value.removesuffix(" …").replace("|", ", ")
        return f"--{spelled(*key)} NAME{' …' * value.endswith('…')}", f"One of {choices}."
    return f"--{spelled(*key)} {value}", ""


def _value(hint: Any) -> str:
    words: list[str] = []
    for kind in alternatives(hint):
        inner = get_args(kind)
        if get_origin(kind) is Literal:
            words += map(str, inner)
        elif get_origin(kind) is tuple:
            names = "|".join(fields.names_among(hint))
            words.append(" ".join("…" if one is ... else names or _value(one) for one in inner))
        elif kind is bool:
            words += ["True", "False"]
        elif kind is not type(None):
            words += fields.names_among(hint) or [_NAMES.get(kind, "VALUE")]
    return "|".join(words)


def _default(value: Any) -> str:
    if isinstance(value, bool):
        return f"[{'on' if value else 'off'}]"
    if value is None or value == () or "Missing" in type(value).__name__:
        return ""
    values = value if isinstance(value, tuple) else (value,)
    words = (f"{one:g}" if isinstance(one, float) else str(one) for one in values)
    return f"[{' '.join(repr(word) if ' ' in word or not word else word for word in words)}]"


def _summary(kind: Any) -> str:
    own = kind.__doc__ or ""
    return "" if own.startswith(f"{kind.__name__}(") else _sentences(own.split("\n\n")[0])


def _sentences(text: str) -> str:
    return re.sub(r'``"?|"``', "", " ".join(text.split()))


def _described(owner: Any) -> dict[str, tuple[str, bool]]:
    """Each option that a class declares: its description, and whether a blank line precedes it.

    The description is the string below the option, or its entry in the class's ``Args:``.
    """
    found = dict.fromkeys(inspect.get_annotations(owner), ("", False))
    entries = inspect.cleandoc(owner.__doc__ or "").partition("Args:\n")[2].split("\n\n")[0]
    for names, about in re.findall(r"^  (\w[\w, ]*): (.*(?:\n    .*)*)", entries, re.MULTILINE):
        found |= {name: (_sentences(about), False) for name in names.split(", ") if name in found}
    try:
        source: Any = ast.parse(textwrap.dedent(inspect.getsource(owner))).body[0]
    except (OSError, TypeError):  # no source, as in a notebook
        return found
    for before, node, after in zip(
        [None, *source.body], source.body, [*source.body[1:], None], strict=False
    ):
        if isinstance(node, ast.AnnAssign) and isinstance(node.target, ast.Name):
            about = found[node.target.id][0]
            if isinstance(after, ast.Expr) and isinstance(after.value, ast.Constant):
                about = _sentences(str(after.value.value))
            after_gap = before is None or node.lineno > (before.end_lineno or 0) + 1
            found[node.target.id] = (about, after_gap)
    return found
