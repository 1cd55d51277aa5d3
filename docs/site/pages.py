"""Copies the repository's Markdown pages into one folder, with links that work there.

On GitHub a page may link to any file. On the site a link to a page leads to that page, and a link
to source code to a page that shows it.
"""

import ast
import json
import os
import re
import shutil
import textwrap
from pathlib import Path

from links import with_links
from public import ROOT

SOURCES = (
    "README.md",
    "CHANGELOG.md",
    "CONTRIBUTING.md",
    "docs/**/*.md",
    "benchmarks/**/*.md",
    "examples/*.md",
    "experiments/**/*.md",
    "notebooks/*.ipynb",
)
PICTURES = {".png", ".svg"}
LANGUAGES = {".py": "python", ".md": "markdown", ".json": "json", ".toml": "toml"}
FENCED = re.compile(r"(^```.*?^```$)", re.DOTALL | re.MULTILINE)
IN_A_LIST = re.compile(r"^   ```.*?^   ```$", re.DOTALL | re.MULTILINE)
BEFORE_A_UNIT = re.compile(r"(?<=\d) (?=[%×]|(?:m?s|[kMG]B)\b)")
LINK = re.compile(r"(?<=\]\()([^)#\s]+)")


def copy_pages(folder: Path) -> list[str]:
    """Writes all pages, and the source files that they link to; returns the pages' paths."""
    pages = sorted({path for pattern in SOURCES for path in ROOT.glob(pattern)})
    shown: set[Path] = set()
    for page in pages:
        target = folder / place_of(page)
        target.parent.mkdir(parents=True, exist_ok=True)
        text = (
            show_notebook(page, folder)
            if page.suffix == ".ipynb"
            else translate(page, folder, shown)
        )
        target.write_text(text, encoding="utf-8")
    for path in sorted(shown):
        show_source(path, folder)
    return [place_of(page).as_posix() for page in pages]


def place_of(path: Path) -> Path:
    """The path of a repository file on the site, relative to its root."""
    relative = path.relative_to(ROOT)
    if path.suffix in PICTURES:
        return relative
    if path.suffix == ".ipynb":
        return relative.with_suffix(".md")
    if path.suffix == ".md":
        return relative.with_name("index.md") if path.name == "README.md" else relative
    return Path("source") / (relative / "index.md" if path.is_dir() else f"{relative}.md")


def translate(page: Path, folder: Path, shown: set[Path]) -> str:
    """The text of a page with adapted links; adds the linked source files to ``shown``."""
    here = place_of(page).parent

    def lead(match: re.Match[str]) -> str:
        link = match[1]
        if "://" in link or link.startswith("mailto:"):
            return link
        path = Path(os.path.normpath(page.parent / link))
        if not path.exists():
            raise SystemExit(f"{page.relative_to(ROOT)}: {link} does not exist")
        if path.is_dir() and (path / "README.md").exists():
            path = path / "README.md"
        if path.suffix in PICTURES:
            (folder / place_of(path)).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(path, folder / place_of(path))
        elif path.suffix not in (".md", ".ipynb"):
            shown.add(path)
        return Path(os.path.relpath(place_of(path), here)).as_posix()

    # Python-Markdown ends a numbered list at code that is indented by fewer than four spaces.
    text = IN_A_LIST.sub(lambda code: textwrap.indent(code[0], " "), page.read_text("utf-8"))
    parts = FENCED.split(text)
    # Python-Markdown, unlike GitHub, requires an empty line before a list.
    parts[::2] = [
        re.sub(r"(?m)^(?!- |\d+\. |\s|$)(.+)\n(?=- |1\. )", r"\1\n\n", LINK.sub(lead, text))
        for text in parts[::2]
    ]
    parts[::2] = [BEFORE_A_UNIT.sub("\N{NO-BREAK SPACE}", text) for text in parts[::2]]
    return with_links("".join(parts))


def show_notebook(path: Path, folder: Path) -> str:
    """The cells of a notebook as a page; copies the notebook beside it, for a download."""
    shutil.copy(path, (folder / place_of(path)).with_name(path.name))
    blocks = []
    for cell in json.loads(path.read_text(encoding="utf-8"))["cells"]:
        source = "".join(cell["source"])
        language = "sh" if source.startswith("!") else "python"
        blocks.append(
            source if cell["cell_type"] == "markdown" else f"```{language}\n{source}\n```"
        )
    blocks.insert(1, f"[Download the notebook]({path.name}){{ download .md-button }}")
    return "\n\n".join(blocks) + "\n"


def show_source(path: Path, folder: Path) -> None:
    """Writes a page with a file's text, or with the first lines of a folder's modules."""
    target = folder / place_of(path)
    target.parent.mkdir(parents=True, exist_ok=True)
    name = path.relative_to(ROOT).as_posix()
    if path.is_dir():
        rows = []
        for file in sorted(path.glob("**/*.py")):
            text = ast.get_docstring(ast.parse(file.read_text(encoding="utf-8"))) or ""
            link = place_of(file).relative_to(place_of(path).parent).as_posix()
            first = text.partition("\n")[0]
            rows.append(f"| [{file.relative_to(path)}]({link}) | {first} |")
            show_source(file, folder)
        body = "\n".join(["| file | |", "|---|---|", *rows])
    else:
        language = LANGUAGES.get(path.suffix, "text")
        body = f"`````{language}\n{path.read_text(encoding='utf-8').rstrip()}\n`````"
    front = "---\nsearch:\n  exclude: true\nhide:\n  - toc\n---\n"
    target.write_text(f"{front}\n# {name}\n\n{body}\n", encoding="utf-8")
