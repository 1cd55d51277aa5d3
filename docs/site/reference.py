"""Pages of the API reference: the public names of each package, from the docstrings."""

import ast
import re
from pathlib import Path
from typing import Any

import griffe

ROOT = Path(__file__).parents[2]
PACKAGES = (
    "jdml.sharding",
    "jdml.models",
    "jdml.models.attention",
    "jdml.models.experts",
    "jdml.models.linear",
    "jdml.partition",
    "jdml.partition.pipeline",
    "jdml.partition.sources",
    "jdml.optimize",
    "jdml.communicate",
    "jdml.communicate.codecs",
    "jdml.communicate.topology",
    "jdml.communicate.pace",
    "jdml.aggregate",
    "jdml.aggregate.linear",
    "jdml.train",
    "jdml.train.data",
    "jdml.train.estimators",
    "jdml.islands",
    "jdml.choose",
    "jdml.plan",
)

ABOUT_PACKAGE = """\
    options:
      members: false
      show_root_heading: false
      show_root_toc_entry: false"""


def write_reference(folder: Path) -> list[str]:
    """Writes one page for each package; returns their paths on the site."""
    (folder / "reference").mkdir(parents=True, exist_ok=True)
    paths = []
    for package in PACKAGES:
        found = sorted({origin(package, name) for name in exports(package)}, key=order)
        lines = [f"# {package}", f"::: {package}\n{ABOUT_PACKAGE}", *(f"::: {x}" for x in found)]
        path = f"reference/{package}.md"
        (folder / path).write_text("\n\n".join(lines) + "\n", encoding="utf-8")
        paths.append(path)
    return paths


def order(path: str) -> tuple[bool, str]:
    """Sorts by name, with state classes last, because few readers look for them."""
    name = path.rpartition(".")[2]
    return name.endswith("State"), name.lower()


def exports(package: str) -> dict[str, str]:
    """The public names that a package imports from jdml, with their modules."""
    file = ROOT / package.replace(".", "/") / "__init__.py"
    found = {}
    for node in ast.parse(file.read_text(encoding="utf-8")).body:
        if isinstance(node, ast.ImportFrom) and (node.module or "").startswith("jdml"):
            names = (alias.asname or alias.name for alias in node.names)
            found |= {name: str(node.module) for name in names if not name.startswith("_")}
    return found


def origin(module: str, name: str) -> str:
    """Full path of the definition that ``module`` exports as ``name``."""
    folder = ROOT / module.replace(".", "/")
    if folder.is_dir():
        source = exports(module).get(name)
        if source and source != module:
            return origin(source, name)
    return f"{module}.{name}"


class Docstrings(griffe.Extension):
    """Converts the reStructuredText roles and literal blocks of docstrings to Markdown."""

    def on_instance(self, *, obj: griffe.Object, **kwargs: Any) -> None:
        if obj.docstring:
            text = re.sub(r":\w+:`~?([^`]+)`", r"`\1`", obj.docstring.value)
            obj.docstring.value = re.sub(r"::$", ":", text, flags=re.MULTILINE)
