"""Lists the released names with their arguments; ``test_released.py`` holds today's code to them.

A name is released if a package's ``__all__`` has it, or if a page or an experiment uses it. After a
release, in a checkout of it, ``PYTHONPATH=. python tests/released/listing.py`` adds its names to
``names.txt``, which has a line for each module and an indented one for each name. A line that
begins with ``*`` has the names that ``import *`` gave.
"""

import dataclasses
import importlib
import inspect
import re
import typing
from collections import defaultdict
from pathlib import Path
from types import ModuleType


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
            if typing.get_origin(one.annotation) is typing.Unpack:
                found += [f"{name}=" for name in typing.get_args(one.annotation)[0].__annotations__]
        elif one.kind is not one.VAR_POSITIONAL and one.name != "self":
            found.append(one.name + "=" * (one.default is not one.empty))
    return found


def members(kind):
    """The public methods and properties that jdml's own code gives a class, or its bases."""
    ours = [base for base in kind.__mro__ if base.__module__.startswith("jdml")]
    fields = [x.name for x in dataclasses.fields(kind)] if dataclasses.is_dataclass(kind) else []
    return [
        name
        for name in dict.fromkeys(name for base in ours for name in vars(base))
        if (name == "__call__" or not name.startswith("_"))
        and name not in (*fields, *getattr(kind, "_fields", ()))
        and not name.startswith("set_")  # scikit-learn adds set_fit_request
    ]


def exported(module):
    """The names that ``from module import *`` gives."""
    return getattr(module, "__all__", vars(module))


def used_names(root):
    """Dotted names in the packages' exports, the pages and the experiments."""
    for file in root.glob("jdml/**/__init__.py"):
        package = ".".join(file.parent.relative_to(root).parts)
        yield from (
            f"{package}.{x}" for x in getattr(importlib.import_module(package), "__all__", ())
        )
    patterns = ("*.md", "docs/**/*.md", "experiments/**/*.[pm][yd]", "notebooks/*.ipynb")
    for file in (file for pattern in patterns for file in root.glob(pattern)):
        text = file.read_text("utf-8")
        if file.name != "compiler-passes.md":  # it mentions private functions, and says so
            yield from re.findall(r"\bjdml(?:\.\w+)+", text)
        for module, names in re.findall(r"from (jdml[\w.]*) import (\([^)]*\)|[\w, ]*)", text):
            for name, alias in re.findall(r"(\w+)(?: as (\w+))?", names):
                yield f"{module}.{name}"
                inner = re.findall(rf"(?<![\w.]){alias or name}\.(\w+)", text)
                yield from (f"{module}.{name}.{x}" for x in inner)


def listing(root, names):
    """The lines of each module of ``root`` that ``names`` has, or has a name of."""
    paths = (file.relative_to(root).with_suffix("").parts for file in root.glob("jdml/**/*.py"))
    modules = {".".join(parts).removesuffix(".__init__") for parts in paths}
    used = defaultdict(set)
    for name in names:
        module, first = name, None
        while module not in modules:
            module, _, first = module.rpartition(".")
        package, _, last = module.rpartition(".")
        if first is None and package and callable(vars(importlib.import_module(package)).get(last)):
            module, first = package, last  # a function with the name of its module
        thing = getattr(importlib.import_module(module), first or "", ModuleType(""))
        if not inspect.ismodule(thing) and not first.startswith("_"):
            used[module].add(first)
        elif first is None and not last.startswith("_"):
            used.setdefault(module, set())
    described = set()
    lines = {module: [] for module in used}
    for module in sorted(used):
        if starred := used[module] & set(exported(importlib.import_module(module))):
            lines[module].append(f" * {' '.join(sorted(starred))}")
        for name in sorted(used[module]):
            thing = getattr(importlib.import_module(module), name)
            if arguments(thing) is None or id(thing) in described:
                lines[module].append(f" {name}")
                continue
            described.add(id(thing))
            lines[module].append(f" {name}({' '.join(arguments(thing))})")
            for member in members(thing) if inspect.isclass(thing) else ():
                taken = arguments(getattr(thing, member))
                called = "" if taken is None else f"({' '.join(taken)})"
                lines[module].append(f" {name}.{member}{called}")
    return lines


def add_to(file, lines):
    """Adds the lines of each module to ``file``; those of earlier releases stay."""
    known = defaultdict(set, {module: set(its) for module, its in lines.items()})
    module = None
    for line in file.read_text("utf-8").splitlines():
        if line.startswith(" "):
            known[module].add(line)
        else:
            known.setdefault(module := line, set())
    merged = [line for module in sorted(known) for line in (module, *sorted(known[module]))]
    file.write_text("\n".join(merged) + "\n", "utf-8")


if __name__ == "__main__":
    add_to(Path(__file__).with_name("names.txt"), listing(Path.cwd(), used_names(Path.cwd())))
