"""Pages of the API reference: the public names of each package, from the docstrings."""

import functools
import re
from pathlib import Path
from typing import Any

import griffe
from links import target_of, with_links
from public import ROOT, anchors, docstring_of, origin, packages

# Classes that a function returns; their constructors are not shown.
RETURNED = {"TrainStep", "Init", "Pipeline", "DistillEnsemble", "CustomStep"}
# The table that begins the reference.
FIRST_CALLS = {
    "train a model on all devices": "Trainer",
    "load and export a model's weights": "load export",
    "compress the gradients": "aggregate.mean_gradients communicate.codecs.int8",
    "exchange less often": "aggregate.average_params aggregate.consensus_admm",
    "run your own training step on all devices": "jit value_and_grad grad",
    "create, save and restore its state": "custom_step.CustomStep train.Checkpointer",
}


def write_reference(folder: Path) -> list[str]:
    """Writes an overview and one page for each package; returns their paths on the site."""
    pages = {"index": overview(), **{package: page_of(package) for package in packages()}}
    (folder / "reference").mkdir(parents=True, exist_ok=True)
    for name, blocks in pages.items():
        (folder / f"reference/{name}.md").write_text("\n\n".join(blocks) + "\n", encoding="utf-8")
    return [f"reference/{name}.md" for name in pages]


def overview() -> list[str]:
    first = [
        f"| {task} | {', '.join(f'`jdml.{name}`' for name in names.split())} |"
        for task, names in FIRST_CALLS.items()
    ]
    rows = [f"| [{package}]({package}.md) | {summary_of(package)} |" for package in packages()]
    return [
        "# API reference",
        "Most programs need only a few of these names:",
        with_links("\n".join(["| to | call |", "|---|---|", *first])),
        "## Packages",
        "Import each name from the package that lists it.",
        "\n".join(["| package | content |", "|---|---|", *rows]),
    ]


def page_of(package: str) -> list[str]:
    """The package's docstring, a table of its names, and their entries under its headings."""
    rows, blocks, heading = [], [], ""
    for entry in packages()[package]:
        name = entry.path.removeprefix(f"{package}.")
        if entry.heading != heading:
            heading = entry.heading
            rows.append(f"| **{heading}** | |")
            blocks.append(f"## {heading}" + f" {{ #{entry.origin} }}" * entry.is_module)
        if entry.is_module:
            blocks.append(introduction(entry.origin))
        else:
            rows.append(f"| [`{name}`][{entry.origin}] | {summary_of(entry.origin)} |")
            options = {"heading": name, "toc_label": name, "heading_level": 3 if heading else 2}
            options["merge_init_into_class"] = name not in RETURNED
            blocks.append(block(entry.origin, **options))
    table = "\n".join(["| | |", "|---|---|", *rows])
    return [f"# {package} {{ #{package} }}", introduction(package), table, *blocks]


def block(path: str, **options: object) -> str:
    lines = (f"      {name}: {value}" for name, value in options.items())
    return "\n".join([f"::: {path}", "    options:", *lines])


def introduction(module: str) -> str:
    return block(module, members=False, show_root_heading=False, show_root_toc_entry=False)


def summary_of(path: str) -> str:
    """The first line of a docstring, for a table."""
    return re.sub(r":\w+:(?=`)", "", docstring_of(path).partition("\n")[0])


@functools.cache
def method_pages() -> dict[str, list[str]]:
    """Links to the pages of docs/methods/, by the entries that they name under "API".

    Ends the program if a method has no link to its entry, or none to its paper.
    """
    found: dict[str, list[str]] = {}
    for page in sorted(ROOT.glob("docs/methods/*.md")):
        text = page.read_text(encoding="utf-8")
        title = text.partition("\n")[0].removeprefix("# ")
        for api, paper in list_methods(text):
            names = re.findall(r"`(jdml[\w.]+)`", api)
            if not names or not all(map(target_of, names)):
                raise SystemExit(f'{page}: "API" must have full names that an __all__ lists')
            if "](https://" not in with_links(paper):
                raise SystemExit(f"{page}: {names[0]} cites nothing of docs/site/papers.txt")
            for name in names:
                link = f"[{title}](../docs/methods/{page.name})"
                found.setdefault(origin(name), []).append(link)
    return found


def list_methods(page: str) -> list[tuple[str, str]]:
    """Returns the API and the paper of a page's method, or of each method in its tables."""
    if "\n| API |" in page:
        return re.findall(r"^\| (?!API \|)([^|]+) \|.* \| ([^|]+) \|$", page, re.MULTILINE)
    items = dict(re.findall(r"^- \*\*(API|Paper):\*\* (.*)", page, re.MULTILINE))
    return [(items.get("API", ""), items.get("Paper", ""))]


def target_in(owner: griffe.Object, name: str, has_role: bool) -> str | None:
    """The anchor for a short name in the docstring of ``owner``.

    Without a role a word is a link only if it cannot be a plain word, an argument or a field.
    """
    first = name.partition(".")[0]
    scopes = [owner, *([owner.parent] if owner.parent and owner.parent.is_class else [])]
    if not has_role:
        local = {x.name for scope in scopes for x in getattr(scope, "parameters", ())}
        local |= {x for scope in scopes if scope.is_class for x in scope.members}
        if first in local or not re.search(r"[a-z]_[a-z]|^[A-Z][a-z]", first):
            return None
    near = (target_of(f"{scope.path}.{name}") for scope in (*scopes, owner.module))
    far = [anchor for anchor in anchors() if anchor.endswith(f".{name}")]
    found = next(filter(None, near), far[0] if len(far) == 1 else None)
    return None if found == owner.path else found


def shorten_signature(cls: griffe.Class) -> None:
    """Shows a constructor's keywords as ``**options``; the docstring lists them in groups."""
    _ = cls.docstring.parsed  # is cached, with the types and defaults of the whole signature
    kinds = griffe.ParameterKind
    positional = [x for x in cls.parameters if x.kind is kinds.positional_or_keyword]
    options = griffe.Parameter("options", kind=kinds.var_keyword)
    cls["__init__"].parameters = griffe.Parameters(*positional, options)


class Docstrings(griffe.Extension):
    """Converts docstrings to Markdown, with links to entries, papers and methods."""

    def on_package(self, *, pkg: griffe.Module, **kwargs: Any) -> None:
        self.convert(pkg)

    def convert(self, obj: griffe.Object) -> None:
        if obj.docstring and (obj.is_module or {obj.path, obj.parent.path} & anchors().keys()):
            text = re.sub(r"::$", ":", obj.docstring.value, flags=re.MULTILINE)
            # "> 0" at the start of a description is no quotation.
            text = re.sub(r"(?m)^( +(?:\w[\w, ]*: )?)>(?!>)", r"\1&gt;", text)
            summary, _, rest = with_links(text, functools.partial(target_in, obj)).partition("\n\n")
            pages = method_pages().get(obj.path)
            parts = [summary, pages and f"Method: {', '.join(pages)}.", rest]
            obj.docstring.value = "\n\n".join(filter(None, parts))
            if obj.is_class and re.search(r"^Args: \w", text, re.MULTILINE):
                shorten_signature(obj)
        for member in obj.members.values():
            if not member.is_alias:
                self.convert(member)
