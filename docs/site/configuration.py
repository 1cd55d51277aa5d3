"""The configuration of the site: its sections, its theme, and its Markdown extensions."""

import json
import re
from pathlib import Path
from typing import Any

from public import INTERNAL_METHODS
from search import WORKER_SHIM

# Pages of docs/, in the order of docs/README.md. A page that is not named here ends the guides.
INSTALL = "install upgrading troubleshooting"
TUTORIALS = "tutorials/flax tutorials/pretrained tutorials/fine-tune tutorials/two-sites"
GUIDES = {
    "First steps": "trainer how-to weights runs checkpoints coming-from",
    "Your own loop": "jit-step make-step step-features",
    "Many devices": "same-result auto-sharding sharding plan wrong-layouts",
    "A model that does not fit": "memory attention precision fsdp pipeline context experts",
    "Several hosts": "hosts processes clusters gpus",
    "A slow network": (
        "choose communication local-steps overlap pace islands stores islands-protocol"
    ),
    "Language models": "text batches adapters pretrained export privacy",
    "Linear models": "linear estimators partition",
    "Extending jdml": "own-method gradient compiler-passes",
}
COMMANDS = "commands mesh-options method-options configuration"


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
                "search.highlight",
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
    """The tabs of the site; every page is in one of them."""

    def named(names: str) -> list[str]:
        return [f"docs/{name}.md" for name in names.split()]

    def under(folder: str) -> list[str]:
        found = (page for page in pages if page.startswith(f"{folder}/"))
        return sorted(found, key=lambda page: (page.count("/"), page))

    guides = {title: named(names) for title, names in GUIDES.items()}
    guides["Extending jdml"].append("CONTRIBUTING.md")
    tabs: dict[str, Any] = {
        "Home": "index.md",
        "Install": named(INSTALL),
        "Tutorials": [
            *named(TUTORIALS),
            {"Notebooks": under("notebooks")},
            {"Experiments": under("experiments")},
        ],
        "Guides": ["docs/index.md", *({title: found} for title, found in guides.items())],
        "Reference": [
            references[0],
            {"Packages": references[1:]},
            {"Commands": named(COMMANDS)},
            {"Methods": ["docs/communication/choose.md", *methods_by_module()]},
            *named("benchmarks"),
            *under("benchmarks"),
            *named("glossary"),
        ],
    }
    placed = json.dumps(tabs)
    tabs["Guides"] += [page for page in pages if f'"{page}"' not in placed]
    return [{title: entries} for title, entries in tabs.items()]


def methods_by_module() -> list[dict[str, list[str]]]:
    """The pages of single methods, in the sections and the order of ``docs/communication/choose.md``."""
    text = (Path(__file__).parents[1] / "methods.md").read_text(encoding="utf-8")
    found = []
    for section in text.split("\n## ")[1:]:
        title, _, body = section.partition("\n")
        links = dict.fromkeys(re.findall(r"\((methods/[\w-]+\.md)\)", body))
        if links:
            found.append({title: [f"docs/{link}" for link in links]})
    return found
