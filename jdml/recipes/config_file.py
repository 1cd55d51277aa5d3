"""A run's options as a YAML file: ``--config run.yaml``, and the ``config.yaml`` that a run writes.

The keys are the command's options, with dashes or underscores, nested or with dots::

    steps: 1e3
    data: [first.jsonl, second.jsonl]
    schedule:
      peak: 1e-3
    mesh.fsdp: 2

As on the command line, relative paths begin at the working directory. ``--epochs`` overrides a
file's ``steps``, and ``--validation`` its ``holdout``. A file may be a pipe. It may have at most
2 MB and 32 levels of nesting, also after its aliases are expanded.
"""

import dataclasses
import glob
import os
from collections.abc import Collection
from pathlib import Path, PurePath
from typing import Any

import yaml

from jdml import __version__
from jdml.migrations.run_options import list_open_options
from jdml.recipes.parse import fields, option_names, yaml_nodes
from jdml.recipes.parse.fields import Key, alternatives, group_of, hints_of, is_inside, spelled
from jdml.recipes.parse.overrides import NULL, TRUTH, Entry, Overrides, value_of
from jdml.recipes.parse.unset import as_given
from jdml.runtime import storage

__all__ = ["write_config"]


def read_config(kind: type, path: str | os.PathLike[str], also: type | None = None) -> Overrides:
    """The options that a file sets, with the types that they have in the dataclass ``kind``.

    The file may also set options of the dataclass ``also``.

    Raises:
      ValueError: an unknown or repeated key, or a value of another type; with file and line.
    """
    file = storage.as_path(path)
    option_types = (fields.options_of(also) if also else {}) | fields.options_of(kind)
    entries: Overrides = {}

    def read_group(mapping: Any, prefix: Key) -> None:
        """Adds a YAML mapping's options to ``entries``; ``prefix`` names the enclosing groups."""
        for name, node in mapping.value:
            place = f"{file}:{yaml_nodes.line_of(name)}"
            try:
                if not isinstance(name, yaml.ScalarNode):
                    raise ValueError("expected the name of an option before the colon.")
                written_key = (*prefix, *option_names.key_of(name.value))
                key = option_names.resolved(written_key, option_types)
                if not (group_of(option_types[key]) and isinstance(node, yaml.MappingNode)):
                    _add(entries, key, Entry(node, spelled(*written_key), place), option_types[key])
                    continue
            except ValueError as error:
                raise ValueError(f"{place}: {error}") from None
            # Recurse outside of the try block, so that an error gets only its own location.
            read_group(node, key)

    if isinstance(root := yaml_nodes.read(file), yaml.MappingNode):
        read_group(root, ())
    elif root is not None:
        raise ValueError(
            f"{file}:{yaml_nodes.line_of(root)}: expected options such as steps: 100, one per "
            "line, with a space after the colon."
        )
    if root is not None:
        values = {key: entry.value for key, entry in entries.items()}
        for key in list_open_options(root.start_mark.buffer, values):
            del entries[key]
    return entries


def _add(found: Overrides, key: Key, entry: Entry, hint: Any) -> None:
    """Converts an entry's YAML node to the type ``hint``, and adds the entry to ``found``."""
    node, group = entry.value, group_of(hint)
    is_null = isinstance(node, yaml.ScalarNode) and not node.style and node.value in NULL
    if group and not (is_null and type(None) in alternatives(hint)):
        if is_null and not node.value:  # a group whose lines are all comments
            return
        inner = ", ".join(map(spelled, list(hints_of(group))[:8]))
        raise ValueError(
            f"{entry.name} is a group of options ({inner}); expected them on indented lines below "
            f"it, got {yaml_nodes.shown(node)}."
        )
    try:
        entry = entry._replace(value=value_of(node, hint))
    except ValueError as error:
        raise ValueError(f"{entry.name}: {error}") from None
    option_names.check_same(entry, found.get(key))
    for other, first in found.items():
        if first.name == entry.name or is_inside(key, other) or is_inside(other, key):
            raise ValueError(f"{entry.name} is already set in {first.place}; keep one.")
    found[key] = entry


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
    text = yaml.dump(values, Dumper=_Dumper, sort_keys=False, allow_unicode=True)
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
        return str(storage.as_path(value))
    text = os.path.expanduser(value)
    # Output paths (the types Folder and NewFile) have validation rules, and need not exist yet.
    is_written = not may_be_path and fields.rules(hint)
    is_local = is_written or os.path.exists(text) or glob.glob(text, recursive=True)
    return str(Path(text).absolute()) if is_local else text


class _Dumper(yaml.SafeDumper):
    """Writes lists on one line, and quotes text that would be read as something else."""


def _represent_text(dumper: Any, text: str) -> Any:
    style = None
    if not text.isprintable():
        style = '"'
    elif text in ("none", "None") or text.lower() in TRUTH:
        style = "'"
    return dumper.represent_scalar("tag:yaml.org,2002:str", text, style)


_Dumper.add_representer(str, _represent_text)
_Dumper.add_representer(
    list, lambda dumper, items: dumper.represent_sequence("tag:yaml.org,2002:seq", items, True)
)
