"""The public names, read from the sources: a package's ``__all__`` lists them in reading order.

A comment in ``__all__`` is a heading of the reference, which ends at the comment ``UNLISTED``. A
listed module adds its own ``__all__``.
"""

import ast
import functools
import itertools
import re
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).parents[2]
# The order of the reference; a package follows its parent, and other packages come last.
FIRST = (
    *("trainer", "custom_step", "weights", "train", "aggregate", "communicate", "sharding"),
    *("models", "islands", "recipes"),
)
UNLISTED = "Not in the reference"
# Methods of TrainStep that only jdml's loop and checkpoints call; the reference leaves them out.
INTERNAL_METHODS = (
    *("config", "for_caller", "frozen_shapes", "function", "get_planner", "initial_leaves"),
    *("layout", "lower_program", "run_monitored"),
)


class Entry(NamedTuple):
    """A public name: ``jdml.train.make_step`` has the origin ``jdml.train.step.make.make_step``."""

    heading: str
    path: str
    origin: str
    is_module: bool


@functools.cache
def file_of(module: str) -> Path | None:
    path = ROOT / module.replace(".", "/")
    # Names are compared, because some file systems would find rules.py for Rules.
    files = (path / "__init__.py", path.with_name(f"{path.name}.py"))
    stems = {x.stem for x in path.parent.iterdir()} if path.parent.is_dir() else set()
    return next((file for file in files if path.name in stems and file.exists()), None)


@functools.cache
def source_of(module: str) -> tuple[str, ast.Module]:
    file = file_of(module)
    text = file.read_text(encoding="utf-8") if file else ""
    return text, ast.parse(text)


@functools.cache
def imports_of(module: str) -> dict[str, str]:
    """The names that a module imports from jdml, with their full paths."""
    body = source_of(module)[1].body
    return {
        alias.asname or alias.name: f"{node.module}.{alias.name}"
        for node in (*body, *(x for node in body if isinstance(node, ast.If) for x in node.body))
        if isinstance(node, ast.ImportFrom) and (node.module or "").startswith("jdml")
        for alias in node.names
    }


@functools.cache
def origin(path: str) -> str:
    """The path of the definition that ``path`` names, through any number of imports."""
    parent, _, name = path.rpartition(".")
    if not parent:
        return path
    if not file_of(parent):  # a member of a class
        return f"{origin(parent)}.{name}"
    imported = imports_of(parent).get(name, path)
    return path if imported == path else origin(imported)


def docstring_of(path: str) -> str:
    """The docstring of a module, or of a function, class or constant at its origin; or ``""``."""
    if file_of(path):
        return ast.get_docstring(source_of(path)[1]) or ""
    module, _, name = path.rpartition(".")
    body = source_of(module)[1].body
    for node in reversed(body):  # overloads come before the definition
        if isinstance(node, ast.FunctionDef | ast.ClassDef) and node.name == name:
            return ast.get_docstring(node) or ""
    for node, following in itertools.pairwise(body):
        if isinstance(node, ast.Assign) and ast.unparse(node.targets[0]) == name:
            return ast.get_docstring(ast.Module([following], [])) or ""
    return ""


def listed(module: str) -> Iterator[tuple[str, str]]:
    """``(heading, name)`` for the part of a module's ``__all__`` that the reference shows."""
    found = re.search(r"^__all__ = \[(.*?)\]$", source_of(module)[0], re.DOTALL | re.MULTILINE)
    heading = ""
    for comment, name in re.findall(r'# (.+)|"(\w+)"', found[1] if found else ""):
        if comment.startswith(UNLISTED):
            return
        heading = comment or heading
        if name:
            yield heading, name


def entries(module: str) -> Iterator[Entry]:
    """What the page of a package shows."""
    for heading, name in listed(module):
        path = f"{module}.{name}"
        is_module = file_of(origin(path)) is not None
        yield Entry(heading, path, origin(path), is_module)
        if is_module:
            yield from (entry._replace(heading=heading) for entry in entries(path))


@functools.cache
def packages() -> dict[str, list[Entry]]:
    """The packages that have a page, with their entries."""

    def order(package: str) -> tuple[int, str]:
        top = package.split(".")[1]
        return FIRST.index(top) if top in FIRST else len(FIRST), package

    folders = (file.parent.relative_to(ROOT) for file in ROOT.glob("jdml/*/**/__init__.py"))
    names = sorted((".".join(folder.parts) for folder in folders), key=order)
    found = {package: list(entries(package)) for package in names}
    inside = {entry.origin for page in found.values() for entry in page}
    return {package: page for package, page in found.items() if page and package not in inside}


@functools.cache
def anchors() -> dict[str, str]:
    """The packages, the origins of entries, and their documented methods; each with its page."""
    found = {package: package for package in packages()}
    for package, page in packages().items():
        for entry in page:
            found[entry.origin] = package
            module, _, name = entry.origin.rpartition(".")
            for node in source_of(module)[1].body:
                if isinstance(node, ast.ClassDef) and node.name == name:
                    found |= {
                        f"{entry.origin}.{x.name}": package
                        for x in node.body
                        if isinstance(x, ast.FunctionDef)
                        and ast.get_docstring(x)
                        and not x.name.startswith("_")
                        and x.name not in INTERNAL_METHODS
                    }
    return found
