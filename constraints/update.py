"""Moves the pins in this folder, and the upper bounds in pyproject.toml, to the newest releases.

    python constraints/update.py 3.14 --hold 'jax!=0.12.3'

``make pins`` runs this with uv installed, and then the tests.
"""

import argparse
import re
import subprocess
import sys
import tempfile
from collections.abc import Iterable
from pathlib import Path

FOLDER = Path(__file__).resolve().parent
PROJECT = FOLDER.parent / "pyproject.toml"
HOOKS = FOLDER.parent / ".pre-commit-config.yaml"

BOUNDED = ("jax", "flax", "optax", "orbax-checkpoint")
"""Packages whose ranges end at the newest pinned release."""

EXTRAS = {"python": ("test", "cuda", "docs"), "peers": ("test", "peers")}
"""The extras of each file of pins.

PyTorch requires other CUDA libraries than JAX. ``jax[tpu]`` sets the version of libtpu itself.
"""


def with_bounds(project: str, bounds: dict[str, str]) -> str:
    """The text of pyproject.toml with these upper bounds, and none for the other ``BOUNDED``."""
    for name in BOUNDED:
        upper = f",<={bounds[name]}" if name in bounds else ""
        project, found = re.subn(rf'"({name}>=[\d.]+)(,<=[\d.]+)?"', rf'"\1{upper}"', project)
        if found != 1:
            raise ValueError(f'{PROJECT}: expected one requirement "{name}>=…", found {found}')
    return project


def newest(pins: Iterable[str]) -> dict[str, str]:
    """The newest version of each of ``BOUNDED`` in these texts of pins."""
    text = "\n".join(pins)
    return {
        name: max(
            re.findall(rf"^{name}==([\d.]+)$", text, re.MULTILINE),
            key=lambda version: tuple(map(int, version.split("."))),
        )
        for name in BOUNDED
    }


def with_pinned_ruff(hooks: str, pins: str) -> str:
    """The text of pre-commit's configuration, with the ruff of these pins."""
    pin = re.compile(r"\bruff==[\d.]+")
    return pin.sub(pin.findall(pins)[0], hooks)


def resolve(folder: Path, version: str, extras: Iterable[str]) -> str:
    """The newest pins for a Python version, whichever Python runs this."""
    command = [sys.executable, "-m", "uv", "pip", "compile", "pyproject.toml", "-c", "hold.txt"]
    command += ["--python-version", version, "--python-platform", "x86_64-manylinux_2_31"]
    command += ["--no-header", "--no-annotate", *(f"--extra={extra}" for extra in extras)]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)
    if done.returncode:
        sys.exit(f"Nothing was changed. Python {version}:\n{done.stderr}")
    return done.stdout


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("versions", nargs="+", help="Python versions")
    parser.add_argument("--hold", default="", help="requirements that exclude broken releases")
    options = parser.parse_args()
    project = PROJECT.read_text(encoding="utf-8")
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        (folder / PROJECT.name).write_text(with_bounds(project, {}), encoding="utf-8")
        (folder / "hold.txt").write_text("\n".join(options.hold.split()), encoding="utf-8")
        pins = {
            FOLDER / f"{kind}-{version}.txt": resolve(folder, version, extras)
            for version in options.versions
            for kind, extras in EXTRAS.items()
        }
    for file, text in pins.items():
        file.write_text(text, encoding="utf-8")
    bounds = newest(file.read_text(encoding="utf-8") for file in FOLDER.glob("python-*.txt"))
    PROJECT.write_text(with_bounds(project, bounds), encoding="utf-8")
    hooks = with_pinned_ruff(HOOKS.read_text(encoding="utf-8"), "".join(pins.values()))
    HOOKS.write_text(hooks, encoding="utf-8")
    print("Upper bounds:", ", ".join(f"{name} {version}" for name, version in bounds.items()))


if __name__ == "__main__":
    main()
