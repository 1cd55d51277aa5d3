"""The configuration of the site: its sections, its theme, and its Markdown extensions."""

import json
import posixpath
import re
from pathlib import Path
from typing import Any

from public import INTERNAL_METHODS
from search import WORKER_SHIM

DOCS = Path(__file__).parents[1]


def configuration(pages: list[str], references: list[str]) -> dict[str, Any]:
    """The configuration for the site generator, as a dict; ``pages`` are paths on the site."""
    return {
        "site_name": "jdml",
        "site_description": "Distributed machine learning in JAX",
        "docs_dir": "pages",
        "site_dir": "html",
        "use_directory_urls": False,  # so that the pages also open without a server
        "nav": navigation(pages, references),
        "extra": {"polyfills": [{"path": WORKER_SHIM}]},
        "extra_css": ["assets/site.css"],
        "theme": {
            "name": "material",
            "font": False,  # system fonts, so that nothing comes from other hosts
            "features": [
                "content.code.copy",
                "navigation.footer",
                "navigation.indexes",
                "navigation.path",
                "navigation.prune",
                "navigation.tabs",
                "navigation.top",
                "toc.follow",
            ],
            "palette": [
                {
                    "media": "(prefers-color-scheme: light)",
                    "scheme": "default",
                    "toggle": {"icon": "lucide/sun", "name": "Dark"},
                },
                {
                    "media": "(prefers-color-scheme: dark)",
                    "scheme": "slate",
                    "toggle": {"icon": "lucide/moon", "name": "Light"},
                },
            ],
        },
        "markdown_extensions": [
            "attr_list",
            "tables",
            {"toc": {"permalink": True}},
            {"pymdownx.highlight": {"pygments_lang_class": True}},
            "pymdownx.inlinehilite",
            "pymdownx.superfences",
        ],
        "plugins": ["search", "offline", {"mkdocstrings": {"handlers": {"python": DOCSTRINGS}}}],
    }


DOCSTRINGS = {
    "paths": ["../.."],
    "options": {
        "docstring_style": "google",
        "docstring_options": {
            "returns_multiple_items": False,
            "returns_named_value": False,
            "warn_missing_types": False,
            "warn_unknown_params": False,
        },
        "extensions": ["../../docs/site/reference.py:Docstrings"],
        "docstring_section_style": "list",  # tables do not fit a phone
        "filters": ["!^_", "^__call__$", *(f"!^{name}$" for name in INTERNAL_METHODS)],
        "group_by_category": False,
        "members_order": "source",
        "show_bases": False,
        "show_root_heading": True,
        "show_root_full_path": False,
        "show_root_toc_entry": True,
        "show_source": False,
        "show_signature_annotations": True,
        "separate_signature": True,
        "signature_crossrefs": True,
        "line_length": 60,
        "show_if_no_docstring": False,
    },
}


def navigation(pages: list[str], references: list[str]) -> list[dict[str, Any]]:
    """Returns the tabs of the site, which follow the tables of contents in ``docs/README.md``."""

    def under(folder: str) -> list[str]:
        found = (page for page in pages if page.startswith(f"{folder}/"))
        return sorted(found, key=lambda page: (page.count("/"), page))

    tabs: dict[str, list[Any]] = read_contents("The core")
    applications = read_contents("Applications")
    tabs["Applications"] = [{title: links} for title, links in applications.items()]
    for title in ("Reference", "Internals"):  # These tabs come last.
        tabs[title] = tabs.pop(title)
    tabs["Getting started"][:0] = ["index.md", {"Manual": "docs/index.md"}]
    tabs["Tutorials"] += [{"Notebooks": under("notebooks")}, {"Experiments": under("experiments")}]
    tabs["Reference"] += [{"API": references}, {"Methods": methods_by_module()}]
    tabs["Internals"].append({"Benchmark programs": under("benchmarks")})
    placed = json.dumps(tabs)
    if missing := [page for page in pages if f'"{page}"' not in placed]:
        raise SystemExit(f"Add these pages to the contents in docs/README.md: {', '.join(missing)}")
    return [{title: entries} for title, entries in tabs.items()]


def read_contents(heading: str) -> dict[str, list[str]]:
    """Returns the pages in each row of the table of contents below a heading."""
    contents = read_section("README.md", heading).replace("/README.md)", "/index.md)")
    rows = re.findall(r"^\| ([^|]+) \| (\[.*) \|$", contents, re.MULTILINE)
    return {
        title: [posixpath.normpath(f"docs/{link}") for link in re.findall(r"\]\((.+?)\)", links)]
        for title, links in rows
    }


def methods_by_module() -> list[dict[str, list[str]]]:
    """Returns the pages of single methods, grouped and ordered as in their index."""
    found = []
    for section in read_section("communication/choose.md", "All methods").split("\n### ")[1:]:
        title, _, body = section.partition("\n")
        links = dict.fromkeys(re.findall(r"\(\.\./(methods/[\w-]+\.md)\)", body))
        if links:
            found.append({title: [f"docs/{link}" for link in links]})
    return found


def read_section(page: str, heading: str) -> str:
    """Returns the text below a second-level heading of a page in ``docs/``."""
    text = (DOCS / page).read_text(encoding="utf-8")
    return text.partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
