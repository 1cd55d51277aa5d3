"""The configuration of the site: its sections, its theme, and its Markdown extensions."""

import re
from pathlib import Path
from typing import Any

from public import INTERNAL_METHODS
from search import WORKER_SHIM

# Pages of docs/ by section, in the order of the README's table. Others are added to "Look up".
SECTIONS = {
    "Start on one device": (
        "tutorials/flax trainer how-to weights tutorials/pretrained runs checkpoints coming-from"
    ),
    "Many devices": "same-result auto-sharding sharding plan wrong-layouts",
    "A model that does not fit": "memory attention precision fsdp pipeline context experts",
    "Several hosts": "hosts processes clusters gpus",
    "A slow network": (
        "choose communication local-steps overlap pace islands tutorials/two-sites stores "
        "islands-protocol"
    ),
    "Language models": (
        "tutorials/fine-tune commands mesh-options method-options configuration text batches "
        "adapters pretrained export privacy"
    ),
    "Without the Trainer": "jit-step make-step step-features",
    "Linear models": "linear estimators partition",
    "Look up": "troubleshooting upgrading glossary benchmarks",
    "Extend": "own-method gradient",
}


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
        "members_order": "source",
        "show_bases": False,
        "show_root_heading": True,
        "show_root_full_path": False,
        "show_root_toc_entry": True,
        "show_source": True,
        "show_signature_annotations": True,
        "separate_signature": True,
        "signature_crossrefs": True,
        "line_length": 60,
        "show_if_no_docstring": False,
    },
}


def navigation(pages: list[str], references: list[str]) -> list[dict[str, Any]]:
    """The sections of the site; every page is in one of them."""
    named = {name: f"docs/{name}.md" for names in SECTIONS.values() for name in names.split()}
    sections: dict[str, list[Any]] = {
        title: [named[name] for name in names.split() if named[name] in pages]
        for title, names in SECTIONS.items()
    }
    notebooks = [page for page in pages if page.startswith("notebooks/")]
    methods = {page for page in pages if page.startswith("docs/methods")}
    experiments = [page for page in pages if page.startswith("experiments/")]
    rest = ["CONTRIBUTING.md", *(page for page in pages if page.startswith("benchmarks/"))]
    used = {"index.md", *named.values(), *notebooks, *methods, *experiments, *rest}
    for notebook in notebooks:
        sections["Language models" if "finetune" in notebook else "Many devices"].append(notebook)
    sections["Look up"] += [page for page in pages if page not in used]
    return [
        {"jdml": "index.md"},
        *({title: found} for title, found in sections.items() if found),
        {"Methods": ["docs/methods.md", *methods_by_module()]},
        {"Experiments": sorted(experiments, key=lambda x: (x.count("/"), x))},
        {"API reference": references},
        {"Contributing": rest},
    ]


def methods_by_module() -> list[dict[str, list[str]]]:
    """The pages of single methods, in the sections and the order of ``docs/methods.md``."""
    text = (Path(__file__).parents[1] / "methods.md").read_text(encoding="utf-8")
    found = []
    for section in text.split("\n## ")[1:]:
        title, _, body = section.partition("\n")
        links = dict.fromkeys(re.findall(r"\((methods/[\w-]+\.md)\)", body))
        if links:
            found.append({title: [f"docs/{link}" for link in links]})
    return found
