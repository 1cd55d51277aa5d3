"""The messages that docs/troubleshooting.md explains occur in the code."""

import ast
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parent.parent


def strings_of(file):
    """All strings of a module, with … for inserted values."""
    for node in ast.walk(ast.parse(file.read_text(encoding="utf-8"))):
        if isinstance(node, ast.JoinedStr):
            parts = (x.value if isinstance(x, ast.Constant) else "…" for x in node.values)
            yield "".join(parts)
        elif isinstance(node, ast.Constant) and isinstance(node.value, str):
            yield node.value


@pytest.mark.slow
def test_each_message_is_in_the_code():
    page = (ROOT / "docs/troubleshooting.md").read_text(encoding="utf-8")
    explained = page.partition("## Symptoms without a message")[0]
    messages = re.findall(r"^\| `([^`]+)` \|", explained, re.MULTILINE)
    rows = re.findall(r"^\| (?!message \|)", explained, re.MULTILINE)
    assert len(messages) == len(rows) > 15  # no row of the tables escapes the check
    found = "\n".join(text for file in ROOT.glob("jdml/**/*.py") for text in strings_of(file))
    assert [message for message in messages if message not in found] == []
