"""A run's options as a YAML file: ``--config run.yaml``, and the ``config.yaml`` that a run writes.

The keys are the command's options, with dashes or underscores, nested or with dots::

    steps: 1e3
    data: [first.jsonl, second.jsonl]
    schedule:
      peak: 1e-3
    mesh.fsdp: 2

The type of an option decides what its text means; YAML's own rules would make ``1e-3`` a string,
``no`` a boolean and ``010`` the number 8. As on the command line, relative paths begin at the
working directory, and ``~`` and ``$NAME`` in a path are expanded; ``$$`` is a dollar sign.
``--epochs`` overrides a file's ``steps``, and ``--validation`` its ``holdout``. A file may be a
pipe.
"""

import dataclasses
import glob
import math
import os
import re
from collections.abc import Collection
from pathlib import Path, PurePath
from typing import Any, get_args, get_origin

import yaml

from jdml import __version__
from jdml.migrations.run_options import list_open_options
from jdml.recipes.parse import fields, option_names
from jdml.recipes.parse.fields import Key, group_of, hints_of, is_inside, spelled
from jdml.recipes.parse.overrides import Entry, Overrides
from jdml.recipes.parse.unset import as_given
from jdml.recipes.parse.values import TRUTH, describe, find_choice, value_of
from jdml.runtime import storage
from jdml.runtime.yaml_limits import MAX_SIZE, compose_within_limits

__all__ = ["write_config"]

_TAG = "tag:yaml.org,2002:"
_NULL = ("", "~", "null", "Null", "NULL")
# Three alternatives: (1) a quoted string, captured so that it stays unchanged; (2) blanks at the
# start of a line or after ':', ',' or '-'; (3) blanks before a comment or the end of a line.
_SPACING = re.compile(
    r"""(?<![^\s\[{,:])("(?:[^"\\\n]|\\.)*"|'[^'\n]*')|(?<![^\n:,-])[ \t\xa0]+"""
    r"|(?<![ \t\xa0])[ \t\xa0]+(?=#|\r?$)",
    re.MULTILINE,
)


def read_config(kind: type, path: str | os.PathLike[str], also: type | None = None) -> Overrides:
    """The options that a file sets, with the types that they have in the dataclass ``kind``.

    The file may also set options of the dataclass ``also``.

    Raises:
      ValueError: an unknown or repeated key, or a value of another type; with file and line.
    """
    file = storage.as_path(path)
    known = (fields.options_of(also) if also else {}) | fields.options_of(kind)
    entries: Overrides = {}

    def read_group(mapping: yaml.Node, prefix: str) -> None:
        """Adds a YAML mapping's options to ``entries``; ``prefix`` names the enclosing groups."""
        for name, node in mapping.value:
            place = f"{file}:{name.start_mark.line + 1}"
            try:
                if not isinstance(name, yaml.ScalarNode):
                    raise ValueError("expected the name of an option before the colon.")
                written = spelled(prefix + name.value)
                key = option_names.resolve(written, known)
                if not (group_of(known[key]) and isinstance(node, yaml.MappingNode)):
                    _add(entries, key, Entry(node, written, place), known[key])
                    continue
            except ValueError as error:
                raise ValueError(f"{place}: {error}") from None
            # Recurse outside of the try block, so that an error gets only its own location.
            read_group(node, f"{written}.")

    text = _read_text(file)
    if root := _compose(text, file):
        read_group(root, "")
    for key in list_open_options(text, {key: entry.value for key, entry in entries.items()}):
        del entries[key]
    return entries


def _read_text(file: Path) -> str:
    try:
        with storage.fetched(file) as local, local.open("rb") as stream:
            data = stream.read(MAX_SIZE + 1)
        if len(data) > MAX_SIZE:
            raise ValueError(f"--config {file}: more than {MAX_SIZE:,} bytes.")
        text = data.decode("utf-8-sig")
    except OSError as error:
        raise ValueError(f"--config {file}: {error.strerror or error}.") from None
    except UnicodeDecodeError:
        raise ValueError(f"--config {file}: not UTF-8; save it as UTF-8.") from None
    # Editors and web pages insert tabs and no-break spaces, which YAML rejects.
    return _SPACING.sub(lambda x: x[1] or x[0].replace("\t", "    ").replace("\xa0", " "), text)


def _compose(text: str, file: Path) -> yaml.Node | None:
    """Returns the mapping of a file's options, or None if the file is empty."""
    try:
        roots = [root for root in compose_within_limits(text) if root.value]
    except yaml.MarkedYAMLError as error:
        # For an error inside a token, such as an unclosed quote, report where the token starts.
        is_in_token = error.context_mark and "scanning" in str(error.context)
        mark: Any = error.context_mark if is_in_token else error.problem_mark
        raise ValueError(
            f"{file}:{mark.line + 1}: not YAML ({error.problem}); expected lines such as steps: "
            "100, with the same indentation in a group, and single quotes around odd text."
        ) from None
    except (yaml.YAMLError, ValueError, OverflowError) as error:  # the last two for "\UFFFFFFFF"
        raise ValueError(f"--config {file}: {str(error).splitlines()[0]}.") from None
    if len(roots) > 1:
        line = roots[1].start_mark.line + 1
        raise ValueError(f"{file}:{line}: a second document begins; remove the ---.")
    if roots and not isinstance(roots[0], yaml.MappingNode):
        raise ValueError(
            f"{file}:{roots[0].start_mark.line + 1}: expected options such as steps: 100, one per "
            "line, with a space after the colon."
        )
    return roots[0] if roots else None


def _add(found: Overrides, key: Key, entry: Entry, hint: Any) -> None:
    """Converts an entry's YAML node to the type ``hint``, and adds the entry to ``found``."""
    if group_of(hint) and not fields.is_optional(hint) and entry.value.value == "":
        return  # a group whose lines are all comments
    try:
        entry = entry._replace(value=_convert(entry.value, hint))
    except ValueError as error:
        raise ValueError(f"{entry.name}: {error}") from None
    option_names.check_same(entry, found.get(key))
    for other, first in found.items():
        if first.name == entry.name or is_inside(key, other) or is_inside(other, key):
            raise ValueError(f"{entry.name} is already set in {first.place}; keep one.")
    found[key] = entry


def _convert(node: yaml.Node, hint: Any) -> Any:
    """Returns the value of type ``hint`` that a node stands for."""
    if isinstance(node, yaml.ScalarNode) and not node.style:  # without quotes
        if fields.is_optional(hint) and _means_none(node.value, hint):
            return None
        if node.value == "null" and fields.num_words(hint) is None:
            return value_of([], hint)
        if node.value in _NULL and not group_of(hint):
            raise ValueError(f"has no value; expected {describe(hint)}, or remove the line.")
    if group := group_of(hint):
        inner = ", ".join(map(spelled, list(hints_of(group))[:8]))
        raise ValueError(f"expected its options ({inner}) on indented lines below it.")
    kind = fields.types_of(hint)[0]
    items = [node]
    if isinstance(node, yaml.SequenceNode) and get_origin(kind) in (tuple, list):
        items = node.value
        if any(isinstance(item, yaml.SequenceNode) for item in items):
            return get_origin(kind)(_convert(item, get_args(kind)[0]) for item in items)
    for item in (node, *items):
        if not item.tag.startswith(_TAG) or "python/" in item.tag:
            raise ValueError(f"the tag {item.tag} is not supported; write the value itself.")
    if not all(isinstance(item, yaml.ScalarNode) for item in items):
        raise ValueError(f"expected {describe(hint)}, got a list or a group.")
    words = [item.value for item in items]
    return value_of(list(map(_expand_path, words)) if fields.is_path(hint) else words, hint)


def _means_none(word: str, hint: Any) -> bool:
    """Whether a word without quotes leaves an optional value unset."""
    if word in (*_NULL, "None"):
        return True
    if find_choice(word, hint):
        return False
    is_text = fields.types_of(hint)[-1] in (str, Path)
    if is_text and (word.lower() in TRUTH or word == "none"):
        raise ValueError(
            f"{word} could be a name or a switch; write null for no value, or '{word}' in quotes "
            "for this text."
        )
    return word.lower() == "none" and not is_text


def _expand_path(text: str) -> str:
    """Expands a path as a shell would, unless it exists as it is written."""
    if os.path.exists(text):
        return text
    if not os.path.isabs(text) and not storage.scheme_of(text):
        # In double quotes, a backslash and the next letter may have become a control character.
        if os.name != "nt" and re.search(r"^[A-Za-z]:[\\/]|^\\\\|[\0-\x1f]", text):
            raise ValueError(f"{text} is a Windows path; give the path on this machine.")
        text = text.replace("\\", "/")
    parts = [os.path.expandvars(part) for part in text.split("$$")]
    if unset := re.search(r"\$\{\w+\}|\$[A-Z_]+", " ".join(parts)):
        raise ValueError(f"the environment variable {unset[0]} is not set.")
    return os.path.expanduser("$".join(parts))


def write_config(options: Any, path: str | os.PathLike[str], *, omit: Collection[str] = ()) -> None:
    """Writes all options, also those left at their defaults, as a file for ``--config``.

    Local paths are written as absolute ones, so that the file starts the same run from any working
    directory. A path that is only read and does not exist, such as the name of a data set on a
    hub, stays as it is.

    Args:
      options: A dataclass of options.
      path: A file in an existing folder, or in a bucket. An earlier file is replaced as a whole.
      omit: Options to leave out.
    """
    values = {name: x for name, x in _plain(options).items() if name not in map(spelled, omit)}
    text = yaml.dump(values, Dumper=_Dumper, sort_keys=False, allow_unicode=True, width=math.inf)
    header = f"# All options of a run of jdml {__version__}. --config with this file repeats it.\n"
    storage.replace_text(path, header + text)


def _plain(value: Any, hint: Any = None) -> Any:
    """Converts options to plain YAML values, with absolute local paths."""
    if dataclasses.is_dataclass(value):
        return {
            spelled(name): _plain(getattr(value, name), inner)
            for name, inner in hints_of(type(value)).items()
            if name not in getattr(value, "undecided", ())
        }
    if isinstance(value, tuple | list):
        return [_plain(one, hint) for one in value]
    value = as_given(value)
    may_be_path = isinstance(value, str) and fields.MAY_BE_PATH in fields.annotations(hint)
    if not (may_be_path or isinstance(value, PurePath)):
        return value
    if storage.scheme_of(value):
        return str(storage.as_path(value)).replace("$", "$$")
    text = os.path.expanduser(value)
    # Output paths (the types Folder and NewFile) have validation rules, and need not exist yet.
    is_written = not may_be_path and fields.rules(hint)
    is_local = is_written or os.path.exists(text) or glob.glob(text, recursive=True)
    return (str(Path(text).absolute()) if is_local else text).replace("$", "$$")


class _Dumper(yaml.SafeDumper):
    """Writes lists on one line, and quotes text that would be read as something else."""


def _represent_text(dumper: Any, text: str) -> Any:
    style = None
    if not text.isprintable():
        style = '"'
    elif text in ("none", "None") or text.lower() in TRUTH:
        style = "'"
    return dumper.represent_scalar(f"{_TAG}str", text, style)


_Dumper.add_representer(str, _represent_text)
_Dumper.add_representer(
    list, lambda dumper, items: dumper.represent_sequence(f"{_TAG}seq", items, True)
)
