"""Lets a package import the modules behind its names when these are first used (PEP 562)."""

import importlib
import importlib.util
import sys
from collections.abc import Mapping, Sequence
from typing import Any


def import_on_demand(package: str, names_by_module: Mapping[str, Sequence[str]]) -> None:
    """Gives a package these names of its modules, and all its modules, as attributes.

    The package's ``__init__`` calls this after ``serve_deprecated``, and imports the same names
    under ``TYPE_CHECKING``.
    """
    exports = vars(sys.modules[package])
    homes = {name: module for module, names in names_by_module.items() for name in names}
    deprecated = exports["__getattr__"]

    def attribute(name: str) -> Any:
        if name in homes:
            exports[name] = getattr(importlib.import_module(f"{package}.{homes[name]}"), name)
            return exports[name]
        try:
            return deprecated(name)
        except AttributeError:
            is_name = name.isidentifier() and not name.startswith("_")
            if not (is_name and importlib.util.find_spec(f"{package}.{name}")):
                raise
        return importlib.import_module(f"{package}.{name}")

    exports["__getattr__"] = attribute
    exports["__dir__"] = lambda: sorted({*exports, *homes})
