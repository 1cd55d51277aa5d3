"""A run's options as a YAML file: ``--config run.yaml``, and the ``config.yaml`` that a run writes.

The keys are the command's options, with dashes or underscores, nested or with dots::

    steps: 1e3
    data: [first.jsonl, second.jsonl]
    schedule:
      peak: 1e-3
    mesh.fsdp: 2

As on the command line, relative paths begin at the working directory.
"""

import contextlib
import dataclasses
import decimal
import difflib
import glob
import os
import re
from collections.abc import Iterator
from pathlib import Path, PurePath
from typing import Any, Literal, NamedTuple, get_args, get_origin

import yaml

from jdml import __version__
from jdml.recipes import fields, yaml_nodes
from jdml.recipes.fields import alternatives, group_of, hints_of, spelled
from jdml.recipes.yaml_nodes import line_of, text_of
from jdml.runtime import storage

__all__ = ["write_config"]

Key = tuple[str, ...]

_TRUTH = {"true": True, "yes": True, "on": True, "false": False, "no": False, "off": False}
_NULL = ("", "~", "null", "Null", "NULL", "None")
_EXPECTED = {bool: "true or false", int: "a whole number", float: "a number", str: "text"}


class Entry(NamedTuple):
    """The value of one option in a file, and its place as ``FILE:LINE``."""

    value: Any
    place: str


def read_config(
    kind: type, path: str | os.PathLike[str], also: type | None = None
) -> dict[Key, Entry]:
    """The options that a file sets, with the types that they have in the dataclass ``kind``.

    The file may also set options of the dataclass ``also``.

    Raises:
      ValueError: an unknown or repeated key, or a value of another type; with file and line.
    """
    file = storage.as_path(path)
    found: dict[Key, Entry] = {}
    if (root := yaml_nodes.read(file)) is None:
        return found
    if not isinstance(root, yaml.MappingNode):
        raise ValueError(
            f"{file}:{line_of(root)}: expected options such as steps: 100, one a line, with a "
            "space after the colon."
        )
    known = (_options_of(also) if also else {}) | _options_of(kind)
    for key, entry in _entries(root, (), known, file):
        for other, first in found.items():
            if key[: len(other)] == other[: len(key)]:
                raise ValueError(
                    f"{entry.place}: {spelled(*key)} is already set in {first.place}; keep one."
                )
        found[key] = entry
    return found


def _options_of(kind: Any, prefix: Key = ()) -> dict[Key, Any]:
    """The type of every option and every group."""
    found = {}
    for name, hint in hints_of(kind).items():
        found[*prefix, name] = hint
        if group := group_of(hint):
            found |= _options_of(group, (*prefix, name))
    return found


def _entries(
    mapping: Any, prefix: Key, known: dict[Key, Any], file: Path
) -> Iterator[tuple[Key, Entry]]:
    for name, node in mapping.value:
        place = f"{file}:{line_of(name)}"
        if not isinstance(name, yaml.ScalarNode):
            raise ValueError(f"{place}: expected the name of an option before the colon.")
        key = (*prefix, *name.value.removeprefix("--").replace("-", "_").split("."))
        if key not in known:
            raise ValueError(f"{place}: {_unknown(key, known)}")
        hint = known[key]
        is_null = isinstance(node, yaml.ScalarNode) and not node.style and node.value in _NULL
        if group_of(hint) and isinstance(node, yaml.MappingNode):
            yield from _entries(node, key, known, file)
        elif is_null and type(None) in alternatives(hint):
            yield key, Entry(None, place)
        elif not group_of(hint):
            try:
                yield key, Entry(_value(node, hint), place)
            except ValueError as error:
                raise ValueError(f"{place}: {spelled(*key)}: {error}") from None
        elif not (is_null and node.value == ""):  # a group whose lines are all comments
            inner = ", ".join(map(spelled, list(hints_of(group_of(hint)))[:8]))
            raise ValueError(
                f"{place}: {spelled(*key)} is a group of options ({inner}); expected them on "
                f"indented lines below it, got {_shown(node)}."
            )


def _unknown(key: Key, known: dict[Key, Any]) -> str:
    given = spelled(*key)
    names = [spelled(*one) for one in known]
    # An option that is indented wrongly has its own name, in another group.
    elsewhere = [name for name in names if name.split(".")[-1] == spelled(key[-1]).lower()]
    nearest = elsewhere[:3] or difflib.get_close_matches(given.lower(), names, n=1)
    help_ = f"perhaps you meant {' or '.join(nearest)}" if nearest else "--help lists them"
    return f"{given} is not an option; {help_}."


def _value(node: Any, hint: Any) -> Any:
    """The value of a node, as the first of the alternatives of ``hint`` that it can be."""
    if not node.tag.startswith("tag:yaml.org,2002:") or "python/" in node.tag:
        raise ValueError(f"the tag {node.tag} is not supported; write the value itself.")
    kinds = sorted(alternatives(hint), key=lambda kind: kind in (str, Path))  # text fits always
    optional = type(None) in kinds
    word = node.value if isinstance(node, yaml.ScalarNode) and not node.style else None
    if word in _NULL:
        if optional:
            return None
        if word != "None":
            raise ValueError(f"has no value; expected {_expected(kinds)}, or remove the line.")
    for kind in kinds:
        if get_origin(kind) is tuple and not (optional and word == "none"):
            return _tuple(node, kind)
        if not isinstance(node, yaml.ScalarNode):
            continue
        if kind in (str, Path):
            switch = (word or "").lower() in _TRUTH or (word == "none" and kind is str)
            if optional and switch and word not in fields.names_among(hint):
                raise ValueError(
                    f"{word} could be a name or a switch; write null for no value, or '{word}' "
                    "in quotes for this text."
                )
            return _text(node, kind, fields.MAY_BE_PATH in fields.annotations(hint))
        with contextlib.suppress(LookupError, ValueError, ArithmeticError):
            return _scalar(node.value, kind)
    if optional and word == "none":
        return None
    raise ValueError(f"expected {_expected(kinds)}, got {_shown(node)}.")


def _tuple(node: Any, kind: Any) -> tuple[Any, ...]:
    items = node.value if isinstance(node, yaml.SequenceNode) else [node]
    hints = get_args(kind)
    if hints[-1] is ...:
        hints = hints[:1] * len(items)
    if len(hints) != len(items):
        raise ValueError(f"expected a list of {len(hints)} values, got {len(items)}.")
    return tuple(map(_value, items, hints))


def _scalar(text: str, kind: Any) -> Any:
    if get_origin(kind) is Literal:
        return {str(choice): choice for choice in get_args(kind)}[text]
    if kind is bool:
        return _TRUTH[text.lower()]
    if kind is float:
        return float(text)
    if kind is int and (number := decimal.Decimal(text)) % 1 == 0:
        return int(number)
    raise LookupError(kind)


def _text(node: Any, kind: Any, may_be_path: bool) -> str | Path:
    text = text_of(node, is_path=kind is Path or may_be_path)
    if (kind is Path or may_be_path) and not os.path.exists(text):
        if os.name != "nt" and re.match(r"[A-Za-z]:[\\/]|\\\\", text):
            raise ValueError(f"{text} is a path of Windows; give the path on this machine.")
        # What a shell would have done on the command line.
        text = os.path.expanduser(os.path.expandvars(text.replace("\\", "/")))
        if unset := re.search(r"\$\{\w+\}|\$[A-Z_]+", text):
            raise ValueError(f"the environment variable {unset[0]} is not set.")
    return kind(text)


def _expected(kinds: list[Any]) -> str:
    words: list[str] = []
    for kind in kinds:
        if get_origin(kind) is Literal:
            words += map(str, get_args(kind))
        elif kind is not type(None):
            words.append(_EXPECTED.get(kind, "a path" if kind is Path else "a list"))
    return " or ".join(words) if len(words) < 3 else f"one of {', '.join(words)}"


def _shown(node: Any) -> str:
    if isinstance(node, yaml.ScalarNode):
        return repr(node.value)
    return "a list" if isinstance(node, yaml.SequenceNode) else "a group with keys"


def write_config(options: Any, path: str | os.PathLike[str]) -> None:
    """Writes all options, also those left at their defaults, as a file for ``--config``.

    Local paths are written as absolute ones, so that the file starts the same run from any working
    directory. A path that is only read and does not exist, such as the name of a data set on a
    hub, stays as it is.

    Args:
      options: A dataclass of options.
      path: A file in an existing folder, or in a bucket. An earlier file is replaced as a whole.
    """
    text = yaml.dump(_plain(options), Dumper=_Dumper, sort_keys=False, allow_unicode=True)
    header = f"# All options of a run of jdml {__version__}. --config with this file repeats it.\n"
    storage.replace_text(path, header + text)


def _plain(value: Any, hint: Any = None) -> Any:
    if dataclasses.is_dataclass(value):
        return {
            spelled(name): _plain(getattr(value, name), inner)
            for name, inner in hints_of(type(value)).items()
        }
    if isinstance(value, tuple | list):
        return [_plain(one, hint) for one in value]
    may_be_path = isinstance(value, str) and fields.MAY_BE_PATH in fields.annotations(hint)
    if not (may_be_path or isinstance(value, PurePath)):
        return value
    if storage.scheme_of(value):
        return str(storage.as_path(value))
    text = os.path.expanduser(value)
    is_written = not may_be_path and fields.rules(hint)  # Folder, NewFile
    is_local = is_written or os.path.exists(text) or glob.glob(text, recursive=True)
    return str(Path(text).absolute()) if is_local else text


class _Dumper(yaml.SafeDumper):
    """Writes lists on one line, and quotes text that would be read as something else."""


def _represent_text(dumper: Any, text: str) -> Any:
    style = None
    if not text.isprintable():
        style = '"'
    elif text in ("none", "None") or text.lower() in _TRUTH:
        style = "'"
    return dumper.represent_scalar("tag:yaml.org,2002:str", text, style)


_Dumper.add_representer(str, _represent_text)
_Dumper.add_representer(
    list, lambda dumper, items: dumper.represent_sequence("tag:yaml.org,2002:seq", items, True)
)
