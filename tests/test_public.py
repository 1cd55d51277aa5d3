"""The names in the packages' ``__all__`` are documented, and the pages use no others."""

import ast
import importlib
import inspect
import re

import pytest

import jdml
from docs.site.public import ROOT, anchors, docstring_of, file_of, origin, packages, source_of

ENTRIES = [entry for page in packages().values() for entry in page]
PAGES = [ROOT / "README.md", *sorted(ROOT.glob("docs/**/*.md"))]


def test_every_listed_name_has_one_entry_with_a_docstring():
    assert len(ENTRIES) > 200
    assert [entry.path for entry in ENTRIES if not docstring_of(entry.origin)] == []
    assert len({entry.origin for entry in ENTRIES}) == len(ENTRIES)


@pytest.mark.slow
def test_the_lists_are_read_as_python_reads_them():
    for package, page in packages().items():
        direct = [entry.path for entry in page if entry.path.rpartition(".")[0] == package]
        listed = importlib.import_module(package).__all__[: len(direct)]  # unlisted names follow
        assert direct == [f"{package}.{x}" for x in listed]
    for entry in ENTRIES:
        module, _, name = entry.path.rpartition(".")
        thing = getattr(importlib.import_module(module), name)
        assert inspect.ismodule(thing) == entry.is_module, entry
        if not entry.is_module:
            module, _, name = entry.origin.rpartition(".")
            assert thing is getattr(importlib.import_module(module), name), entry


@pytest.mark.slow
def test_signatures_can_be_inspected_without_the_imports_for_type_checkers():
    """``inspect.signature`` evaluates annotations, unless their module keeps them as strings."""
    num_functions = 0
    for entry in ENTRIES:
        module, _, name = entry.path.rpartition(".")
        thing = getattr(importlib.import_module(module), name)
        members = vars(thing).values() if inspect.isclass(thing) else [thing]
        num_functions += len([inspect.signature(x) for x in members if inspect.isfunction(x)])
    assert num_functions > 200


def test_a_package_exports_only_what_its_source_writes_out():
    """So an import that is added to an ``__init__`` does not become public."""
    for package in ("jdml", "jdml.plan.choose", "jdml.recipes.layout", *packages()):
        [written] = (
            ast.literal_eval(node.value)
            for node in source_of(package)[1].body
            if isinstance(node, ast.Assign) and ast.unparse(node.targets[0]) == "__all__"
        )
        assert importlib.import_module(package).__all__ == written, package


def not_public(text):
    """The names that the examples of a page take from jdml and that no list holds."""
    code = "".join(re.findall(r"```python\n(.*?)```", text, re.DOTALL))
    for module, names in re.findall(r"from (jdml[\w.]*) import (\([^)]*\)|[\w, ]*)", code):
        for name, alias in re.findall(r"(\w+)(?: as (\w+))?", names):
            paths = [f"{module}.{name}"]
            if file_of(origin(paths[0])):
                inner = re.findall(rf"(?<![\w./]){alias or name}\.(\w+)", code)
                paths += [f"{paths[0]}.{x}" for x in inner]
            yield from (path for path in paths if origin(path) not in anchors())


def test_examples_use_listed_names():
    found = {page.name: sorted(set(not_public(page.read_text("utf-8")))) for page in PAGES}
    assert {page: names for page, names in found.items() if names} == {}


def test_a_name_without_a_list_is_seen():
    page = """```python
from jdml.communicate import Link, predict, topology, varies
topology.ring(4), topology.Permutation
```"""
    names = ["predict", "topology.Permutation", "varies"]
    assert list(not_public(page)) == [f"jdml.communicate.{name}" for name in names]


def test_calls_on_the_page_of_the_core_api_fit_their_signatures():
    page = (ROOT / "docs/reference/api.md").read_text("utf-8")
    classes = {
        "step": jdml.custom_step.CustomStep,
        "saver": jdml.train.Checkpointer,
        "trainer": jdml.Trainer,
    }
    calls = re.findall(r"((jdml|step|saver|trainer)\.[\w.]+\([^`]*\))`", page)
    assert len(calls) > 20
    for code, owner in calls:
        call = ast.parse(code, mode="eval").body
        signature = inspect.signature(eval(ast.unparse(call.func), {"jdml": jdml, **classes}))
        keywords = dict.fromkeys(keyword.arg for keyword in call.keywords)
        arguments = ["self", *call.args] if owner in classes else call.args
        signature.bind(*arguments, **keywords)
        assert keywords.keys() <= signature.parameters.keys(), code


def test_names_and_arguments_on_the_page_of_the_textbook_exist():
    page = (ROOT / "docs/reference/textbook.md").read_text("utf-8")
    spans = re.findall(r"`([^`]+)`", page)
    assert len(spans) > 50
    for code in spans:
        name, _, arguments = code.partition("(")
        thing = eval(name, {"jdml": jdml})
        for keyword in re.findall(r"(\w+)=", arguments):
            assert keyword in inspect.signature(thing).parameters, code
