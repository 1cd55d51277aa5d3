"""Parses a ``--config`` file into YAML nodes, which retain their raw text and line numbers.

Files written on Windows are accepted: UTF-16, CRLF line endings, tabs, and backslashes in paths.
"""

import codecs
import os
import re
import string
from pathlib import Path
from typing import Any, ClassVar

import yaml

from jdml.runtime import storage
from jdml.runtime.bounded_yaml import MAX_SIZE, BoundedLoader

TAG = "tag:yaml.org,2002:"
_MARKS = (
    ((codecs.BOM_UTF32_LE, codecs.BOM_UTF32_BE), "utf-32"),
    ((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE), "utf-16"),
)
# Three alternatives: (1) a quoted string, captured so that it stays unchanged; (2) blanks at the
# start of a line or after ':', ',' or '-'; (3) blanks before a comment or the end of a line.
_SPACING = re.compile(
    r"""(?<![^\s\[{,:])("[^"\n]*"|'[^'\n]*')|(?<![^\n:,-])[ \t\xa0]+"""
    r"|(?<![ \t\xa0])[ \t\xa0]+(?=#|$)",
    re.MULTILINE,
)


class _Composer(BoundedLoader):
    """Keeps the backslashes in double quotes, which may be those of a path: ``"data\\new"``."""

    ESCAPE_REPLACEMENTS: ClassVar = {c: "\\" + c for c in string.printable if c not in "\r\n"}
    ESCAPE_CODES: ClassVar[dict[str, int]] = {}


def read(path: Path) -> Any:
    """The root node of a file, or None if it is empty.

    Raises:
      ValueError: the file is missing, too large or no YAML; the message names file and line.
    """
    try:
        with storage.fetched(path) as local, local.open("rb") as file:
            data = file.read(MAX_SIZE + 1)
    except OSError as error:
        raise ValueError(f"--config {path}: {error.strerror or error}.") from None
    if len(data) > MAX_SIZE:
        raise ValueError(f"--config {path}: more than {MAX_SIZE:,} bytes; expected only options.")
    text = _SPACING.sub(_with_spaces, re.sub(r"\r\n?", "\n", _decoded(data, path)))
    try:
        roots = [root for root in yaml.compose_all(text, _Composer) if root.value]
    except yaml.reader.ReaderError as error:
        line = text.count("\n", 0, error.position) + 1
        raise ValueError(f"{path}:{line}: character {error.character:#x} is not text.") from None
    except yaml.composer.ComposerError as error:
        line = error.problem_mark.line + 1 if error.problem_mark else 1
        raise ValueError(f"{path}:{line}: {error.problem}; write the values out.") from None
    except yaml.MarkedYAMLError as error:
        # For an error inside a token, such as an unclosed quote, report where the token starts.
        is_in_token = error.context_mark and "scanning" in error.context
        line = (error.context_mark if is_in_token else error.problem_mark).line + 1
        raise ValueError(
            f"{path}:{line}: not YAML ({error.problem}); expected lines such as steps: 100, with "
            "the same spaces or tabs before those of a group, and single quotes around odd text."
        ) from None
    if len(roots) > 1:
        raise ValueError(f"{path}:{line_of(roots[1])}: a second document begins; remove the ---.")
    return roots[0] if roots else None


def _with_spaces(found: re.Match[str]) -> str:
    """Replaces unquoted tabs and no-break spaces, which editors insert but YAML rejects."""
    return found[1] or found[0].replace("\t", "    ").replace("\xa0", " ")


def _decoded(data: bytes, path: Path) -> str:
    encoding = "utf-8-sig"
    # Without a byte order mark, UTF-16 shows in the zero byte of a leading ASCII character.
    if b"\0" in data[:2]:
        encoding = "utf-16-le" if data[0] else "utf-16-be"
    encoding = next((name for marks, name in _MARKS if data.startswith(marks)), encoding)
    try:
        return data.decode(encoding)
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        raise ValueError(f"{path}:{line}: not UTF-8 or UTF-16; save the file as UTF-8.") from None


def line_of(node: Any) -> int:
    return node.start_mark.line + 1


def shown(node: Any) -> str:
    if isinstance(node, yaml.ScalarNode):
        return repr(node.value)
    return "a list" if isinstance(node, yaml.SequenceNode) else "a group with keys"


def text_of(node: Any, *, is_path: bool) -> str:
    """The text of a scalar. A path in a file is expanded, as a shell does on a command line."""
    text = _unescaped(node, is_path)
    is_in_file = node.start_mark is not None
    if is_path and is_in_file and not os.path.exists(text):
        # Matches a drive letter, or the two backslashes of a network path.
        if os.name != "nt" and re.match(r"[A-Za-z]:[\\/]|\\\\", text):
            raise ValueError(f"{text} is a Windows path; give the path on this machine.")
        text = os.path.expanduser(os.path.expandvars(text.replace("\\", "/")))
        if unset := re.search(r"\$\{\w+\}|\$[A-Z_]+", text):
            raise ValueError(f"the environment variable {unset[0]} is not set.")
    return text


def _unescaped(node: Any, is_path: bool) -> str:
    """Decodes escapes in a double-quoted scalar.

    A path retains its backslashes if they form invalid escapes or unprintable characters.
    """
    if node.style != '"':
        return node.value
    source = node.start_mark.buffer[node.start_mark.pointer : node.end_mark.pointer]
    try:
        text = yaml.load(source, yaml.BaseLoader)
    except yaml.YAMLError:
        text = None
    if is_path and not (text is not None and text.isprintable()):
        return node.value.replace("\\\\", "\\")
    if text is None:
        raise ValueError(
            f"{source} has a backslash that is not a valid YAML escape; use single quotes."
        )
    return text
