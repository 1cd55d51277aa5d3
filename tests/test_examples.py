"""The ``>>>`` examples of the docstrings run by themselves, and print what they show."""

import ast
import doctest
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]


def examples():
    for file in sorted(ROOT.glob("jdml/**/*.py")):
        text = file.read_text(encoding="utf-8")
        for node in ast.walk(ast.parse(text)) if ">>>" in text else ():
            if isinstance(node, ast.Module | ast.ClassDef | ast.FunctionDef):
                docstring, name = ast.get_docstring(node) or "", getattr(node, "name", file.stem)
                if ">>>" in docstring:
                    yield pytest.param(file, name, docstring, id=name)


@pytest.mark.slow
@pytest.mark.never_sampled
@pytest.mark.parametrize(("file", "name", "docstring"), list(examples()))
def test_example(file, name, docstring):
    test = doctest.DocTestParser().get_doctest(docstring, {}, name, str(file), None)
    report = []
    result = doctest.DocTestRunner(verbose=False).run(test, out=report.append)
    assert result.attempted
    assert not result.failed, "".join(report)
