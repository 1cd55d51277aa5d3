"""The messages that docs/troubleshooting.md explains occur in the code."""

import ast
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parent.parent

# The page also quotes these messages of JAX and XLA, which are not in jdml's code.
JAX_MESSAGES = {
    "An NVIDIA GPU may be present on this machine, but a CUDA-enabled jaxlib is not installed",
    "Array has been deleted",
    "Buffer has been deleted or donated",
    "DEADLINE_EXCEEDED",
    "Expected … threads to join the rendezvous, but only … of them arrived on time",
    "Fetching value for jax.Array that spans non-addressable (non process local) devices is not "
    "possible",
    "Found an unbound axis name",
    "Involuntary full rematerialization",
    "RESOURCE_EXHAUSTED: Out of memory",
    "Terminating process because the JAX distributed service detected fatal errors",
    "Termination timeout for … seconds exceeded. Exiting to ensure a consistent program state",
    "cannot reshape array of shape",
    "config should be updated before backends are initialized",
    "jax.distributed.initialize() must be called before any JAX calls",
    "pytree structure error: different pytree metadata",
}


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
    explained = page.partition("## Problems without an error message")[0]
    quotes = re.findall(r"^(?:###|>) (.+)", explained, re.MULTILINE)  # headings and block quotes
    messages = {quote.strip("`") for quote in quotes}
    assert messages >= JAX_MESSAGES
    messages -= JAX_MESSAGES
    assert len(messages) > 15
    found = "\n".join(text for file in ROOT.glob("jdml/**/*.py") for text in strings_of(file))
    assert [message for message in messages if message not in found] == []
