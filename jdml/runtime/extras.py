"""Detects missing optional dependencies (extras), and builds the command that installs them.

jdml is not on PyPI, and the wheel, folder or git address that it was installed from may be gone.
A command therefore names the packages themselves, with the bounds in jdml's metadata.
"""

from __future__ import annotations

import importlib.metadata
import importlib.util
import shlex
import sys
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from packaging.requirements import Requirement


def install_command(*extras: str) -> str:
    """A shell command that installs what is missing of these extras into the running Python.

    If all their packages are there, one may be too old or broken, and the command names all.
    """
    wanted = [x for extra in extras for x in _list_requirements(extra)]
    # A requirement such as jax[tpu] always counts as missing, since jax may lack that extra.
    missing = [x for x in wanted if x.extras or not installed_version(x.name)]
    packages = list(dict.fromkeys(map(_format_requirement, missing or wanted)))
    return pip_command("install", *(packages or [f"path/to/jdml[{','.join(extras)}]"]))


def pip_command(action: str, *packages: str) -> str:
    """A shell command that installs or uninstalls packages in the running Python."""
    if importlib.util.find_spec("pip"):
        return shlex.join([sys.executable, "-m", "pip", action, *packages])
    # The environments that uv creates have no pip.
    return shlex.join(["uv", "pip", action, "--python", sys.executable, *packages])


def require(purpose: str, modules: Iterable[str], *extras: str) -> None:
    """Checks for several packages at once, so that a user need not install them one by one.

    Raises:
      ImportError: one of ``modules`` is missing. The message has the command for ``extras``.
    """
    if missing := [name for name in modules if importlib.util.find_spec(name) is None]:
        raise ImportError(f"{purpose} needs {', '.join(missing)}: {install_command(*extras)}")


def import_optional(name: str, purpose: str, extra: str = "text") -> Any:
    """Imports a module of an extra, or raises an ``ImportError`` that says how to install it."""
    try:
        return importlib.import_module(name)
    except ImportError as error:
        package = name.partition(".")[0]
        reason = "" if error.name in (package, name) else f" ({error})"  # it is there, but broken
        raise ImportError(
            f"{purpose} needs the package {package}{reason}: {install_command(extra)}"
        ) from None


def get_requirement(package: str) -> str:
    """A dependency with jdml's bounds, such as ``jax<=0.12,>=0.10``; only its name if unknown."""
    return next((str(x) for x in _list_requirements(None) if x.name == package), package)


def _list_requirements(extra: str | None) -> list[Requirement]:
    """The requirements of an extra, or those without one; none if jdml is not installed."""
    from packaging.requirements import Requirement  # only error messages need it

    lines = importlib.metadata.requires("jdml") if installed_version("jdml") else None
    requirements = map(Requirement, lines or [])
    if extra is None:
        return [x for x in requirements if x.marker is None]
    return [x for x in requirements if x.marker and x.marker.evaluate({"extra": extra})]


def _format_requirement(requirement: Requirement) -> str:
    text = str(requirement).partition(";")[0]
    if not requirement.specifier and (version := installed_version(requirement.name)):
        return f"{text}=={version}"  # jax[tpu]: the plugin for this JAX, not another JAX
    return text


def installed_version(package: str) -> str | None:
    """The version of a package; None if it is not installed."""
    try:
        return importlib.metadata.version(package)
    except importlib.metadata.PackageNotFoundError:
        return None
