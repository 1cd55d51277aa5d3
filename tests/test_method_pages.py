"""Every method has a page in the table of methods, and its code works."""

import importlib
import re
from pathlib import Path

import optax
import pytest

DOCS = Path(__file__).parent.parent / "docs"
PAGES = {page.stem: page.read_text("utf-8") for page in sorted(DOCS.glob("methods/*.md"))}


def test_pages_are_linked_and_name_functions_that_exist():
    index = (DOCS / "communication/choose.md").read_text("utf-8")
    linked = set(re.findall(r"\(\.\./methods/([\w-]+)\.md\)", index))
    assert set(PAGES) == linked
    for name, text in PAGES.items():
        # A page of one method has the item "API", and a page of several has it as a first column.
        entries = re.findall(r"^(?:- \*\*API:\*\*|\|) (`jdml\.[^|\n]+)", text, re.MULTILINE)
        assert entries, name
        for package, function in re.findall(r"`([\w.]+)\.(\w+)`", " ".join(entries)):
            assert function in importlib.import_module(package).__all__, name


@pytest.mark.slow
def test_the_examples_run():
    """tests/references compares what the methods compute with their papers."""
    for name, text in PAGES.items():
        names = {}
        for code in re.findall(r"```python\n(.*?)```", text, re.DOTALL):
            exec(compile(code, name, "exec"), names)
        if "optimizer" in names:
            assert isinstance(names["optimizer"], optax.GradientTransformation), name
