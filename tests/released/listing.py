"""Lists the released names with their arguments; ``test_released.py`` holds today's code to them.

After a release, in a checkout of it: ``PYTHONPATH=. python tests/released/listing.py``, and add the
output to ``names.txt``. It has a line for each module, and an indented one for each name.
"""

import ast
import contextlib
import dataclasses
import importlib
import inspect
import re
import typing
from pathlib import Path


def arguments(thing):
    """Names in order, with ``=`` for a default and ``*`` before keyword-only ones; or None."""
    ours = (getattr(thing, "__module__", None) or "").startswith("jdml")
    if not (ours and callable(thing)) or isinstance(thing, typing.NewType):
        return None
    try:
        parameters = inspect.signature(thing).parameters.values()
    except ValueError:  # an exception without its own constructor
        return None
    found = []
    for one in parameters:
        if one.kind in (one.VAR_POSITIONAL, one.KEYWORD_ONLY) and "*" not in found:
            found.append("*")
        if one.kind is one.VAR_KEYWORD:
            found.append("**")
        elif one.kind is not one.VAR_POSITIONAL and one.name != "self":
            found.append(one.name + "=" * (one.default is not one.empty))
    return found


def members(kind):
    """The public methods and properties that jdml's own code gives a class."""
    fields = [x.name for x in dataclasses.fields(kind)] if dataclasses.is_dataclass(kind) else []
    return [
        name
        for name in vars(kind)
        if (name == "__call__" or not name.startswith("_"))
        and name not in (*fields, *getattr(kind, "_fields", ()))
        and not name.startswith("set_")  # scikit-learn adds set_fit_request
    ]


def used_names(root):
    """Dotted names in the packages' exports, the pages, the experiments and the benchmarks."""
    for file in root.glob("jdml/**/__init__.py"):
        package = ".".join(file.parent.relative_to(root).parts)
        for node in ast.parse(file.read_text("utf-8")).body:
            if isinstance(node, ast.ImportFrom) and (node.module or "").startswith("jdml"):
                yield from (f"{package}.{alias.asname or alias.name}" for alias in node.names)
        yield from (
            f"{package}.{x}" for x in getattr(importlib.import_module(package), "__all__", ())
        )
    patterns = ("*.md", "docs/**/*.md", "experiments/**/*.[pm][yd]", "benchmarks/**/*.[pm][yd]")
    for file in (file for pattern in patterns for file in root.glob(pattern)):
        text = file.read_text("utf-8")
        yield from re.findall(r"\bjdml(?:\.\w+)+", text)
        for module, names in re.findall(r"from (jdml[\w.]*) import (\([^)]*\)|[\w, ]*)", text):
            for name, alias in re.findall(r"(\w+)(?: as (\w+))?", names):
                yield f"{module}.{name}"
                inner = re.findall(rf"(?<![\w.]){alias or name}\.(\w+)", text)
                yield from (f"{module}.{name}.{x}" for x in inner)


def listing(root, names):
    """The lines for all modules of ``root``, and for those of ``names`` that exist."""
    paths = (file.relative_to(root).with_suffix("").parts for file in root.glob("jdml/**/*.py"))
    modules = {".".join(parts).removesuffix(".__init__"): set() for parts in paths}
    for name in names:
        while (parts := name.rpartition("."))[0] and parts[0] not in modules:
            name = parts[0]
        if parts[0] and not parts[2].startswith("_"):
            with contextlib.suppress(AttributeError):
                if not inspect.ismodule(getattr(importlib.import_module(parts[0]), parts[2])):
                    modules[parts[0]].add(parts[2])
    described = set()
    for module in sorted(modules):
        yield module
        for name in sorted(modules[module]):
            thing = getattr(importlib.import_module(module), name)
            if arguments(thing) is None or id(thing) in described:
                yield f" {name}"
                continue
            described.add(id(thing))
            yield f" {name}({' '.join(arguments(thing))})"
            for member in members(thing) if inspect.isclass(thing) else ():
                taken = arguments(getattr(thing, member))
                yield f" {name}.{member}" + ("" if taken is None else f"({' '.join(taken)})")


if __name__ == "__main__":
    print(*listing(Path.cwd(), used_names(Path.cwd())), sep="\n")
