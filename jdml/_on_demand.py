"""Lazy imports for packages: a submodule is imported on first use of its names (PEP 562).

The package ``lazy_loader`` serves only names from a package's own modules, whereas ``jdml.trainer``
and others gather theirs from other folders.
"""

import dis
import importlib
import sys
from collections.abc import Callable, Mapping
from importlib.machinery import PathFinder
from types import ModuleType
from typing import Any

from jdml.runtime.broken_flax import explaining_flax_errors
from jdml.runtime.garbage import collecting_rarely, promote_all_objects


def import_on_demand(package: str) -> None:
    """Serves the names of ``__all__`` that an ``__init__`` imports only under ``TYPE_CHECKING``.

    Each needs a statement ``from module import name``, which is read from the caller's bytecode.
    Submodules at any depth become lazy attributes too.
    """
    public_names = sys.modules[package].__all__
    homes = {}
    for instruction in dis.get_instructions(sys._getframe(1).f_code):
        name = instruction.argval
        if instruction.opname == "IMPORT_NAME":
            module = name
        elif instruction.opname == "IMPORT_FROM" and (name in public_names or module == package):
            homes[name] = module
    _make_lazy(sys.modules[package], homes)


class _LazyPackage(ModuleType):
    """A package that decides how Python binds each imported submodule to it."""

    _homes: Mapping[str, str]  # name → the module that it is imported from

    def __setattr__(self, name: str, value: Any) -> None:
        # A function such as ``gossip`` must not be replaced by a module with the same name.
        has_other_home = self._homes.get(name, self.__name__) != self.__name__
        if isinstance(value, ModuleType) and (has_other_home or callable(vars(self).get(name))):
            return
        super().__setattr__(name, value)
        _make_subpackage_lazy(self, value)

    def __dir__(self) -> list[str]:
        return sorted({*vars(self), *self._homes})

    def __reduce__(self) -> tuple[Callable[[str], ModuleType], tuple[str]]:
        """Lets cloudpickle, which knows only plain modules, send a function that uses jdml."""
        return importlib.import_module, (self.__name__,)


def _make_lazy(package: ModuleType, homes: Mapping[str, str]) -> None:
    exports = vars(package)
    own_getattr = exports.get("__getattr__")  # as ``jdml.runtime`` has

    def get_attribute(name: str) -> Any:
        if homes.get(name, package.__name__) != package.__name__:
            exports[name] = getattr(_import(homes[name]), name)
            return exports[name]
        if _has_submodule(package, name):
            return _import(f"{package.__name__}.{name}")
        if own_getattr is None:
            raise AttributeError(f"module {package.__name__!r} has no attribute {name!r}")
        return own_getattr(name)

    exports.update(__getattr__=get_attribute, _homes=homes)
    package.__class__ = _LazyPackage
    for value in list(exports.values()):
        _make_subpackage_lazy(package, value)


def _make_subpackage_lazy(package: ModuleType, value: Any) -> None:
    is_plain_package = type(value) is ModuleType and "__path__" in vars(value)
    if is_plain_package and value.__name__.startswith(f"{package.__name__}."):
        _make_lazy(value, {})


def _has_submodule(package: ModuleType, name: str) -> bool:
    if name.startswith("_") or not name.isidentifier():
        return False
    spec = PathFinder.find_spec(name, package.__path__)
    return spec is not None and spec.has_location  # a folder without `__init__.py` has none


def _import(module: str) -> ModuleType:
    is_new = module not in sys.modules
    with collecting_rarely(), explaining_flax_errors():
        imported = importlib.import_module(module)
        if is_new:
            promote_all_objects()
    return imported
