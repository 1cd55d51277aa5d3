"""The built-in dataset of ``jdml finetune``: standard-library functions and their docstrings.

It is read from the local Python installation, so it needs no download.
"""

import ast
import random
import sysconfig
from collections.abc import Iterator
from pathlib import Path

from jdml.text.messages import make_message

TASK = "Write a docstring."
"""The instruction before each function."""

SHORTEST, LONGEST = 40, 320
"""Minimum and maximum number of characters in a function."""

NUMBER = 1200
"""Number of functions for the short run; the whole library has about 3,000."""

_LEFT_OUT = {"test", "tests", "idle_test", "site-packages", "dist-packages", "lib2to3"}


def docstring_conversations() -> list[dict]:
    """Conversations with a function as the question and its one-sentence docstring as the answer.

    They are the same for the same Python version. The functions of a file are consecutive, so the
    last ones come from other files than the first ones.

    Raises:
      ValueError: this Python has no library sources (a frozen or zipped interpreter).
    """
    root = Path(sysconfig.get_path("stdlib"))
    names = sorted(path.relative_to(root).as_posix() for path in root.rglob("*.py"))
    names = [name for name in names if not _LEFT_OUT & set(name.split("/"))]
    random.Random(0).shuffle(names)
    found: list[dict] = []
    seen = set()
    for name in names:
        source = (root / name).read_text(encoding="utf-8", errors="replace")
        for function, answer in functions(source):
            if function not in seen:
                seen.add(function)
                found.append({"messages": [*question(function), make_message("assistant", answer)]})
        if len(found) >= NUMBER:
            break
    if not found:
        raise ValueError(f"Python's standard library at {root} has no .py files; give --data.")
    return found


def question(function: str) -> list[dict[str, str]]:
    """The messages that ask for a function's docstring."""
    return [make_message("system", TASK), make_message("user", function)]


def functions(source: str) -> Iterator[tuple[str, str]]:
    """Yields ``(source without docstring, summary)`` for short functions.

    A function is included only if the first paragraph of its docstring is a single sentence.
    """
    try:
        tree = ast.parse(source)
    except SyntaxError:
        return
    for node in ast.walk(tree):
        if not isinstance(node, ast.FunctionDef) or len(node.body) < 2:
            continue
        docstring = ast.get_docstring(node)
        first = " ".join((docstring or "").split("\n\n")[0].split())
        is_sentence = first[:1].isupper() and first.endswith(".") and ". " not in first
        if not (is_sentence and 15 <= len(first) <= 100):
            continue
        node.body = node.body[1:]
        node.decorator_list = []
        function = ast.unparse(node)
        if SHORTEST <= len(function) <= LONGEST:
            yield function, first
