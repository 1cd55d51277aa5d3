"""Every block of code on the pages runs, and the outputs shown are true.

``shell_blocks.ONLY_PARSED`` lists the exceptions. ``JDML_UPDATE_SNAPSHOTS=1`` updates the outputs.
A block that calls ``print`` shows its output, in which "…" stands for times and other omissions.
The README, the tutorials and the pages of single methods have their own tests.
"""

import contextlib
import io
import os
import re
import shlex
import shutil
import textwrap
from pathlib import Path

import jax
import numpy as np
import pytest
import yaml

from jdml.cli.environment import KEEP_MEMORY
from tests.support import shell_blocks
from tests.support.shown_output import is_excerpt

ROOT = Path(__file__).parents[1]
PAGES = sorted(
    page for page in ROOT.glob("docs/**/*.md") if page.parent.name not in ("methods", "tutorials")
)
BLOCK = re.compile(r"^( *)```(?P<language>\w*)\n(?P<body>.*?)^\1```$", re.DOTALL | re.MULTILINE)

BEFORE = {"pretrained": "jdml finetune --data chats.jsonl --out runs/mine"}
"""What the reader of a page has run earlier."""


@pytest.fixture(scope="module")
def inputs(tmp_path_factory):
    folder = tmp_path_factory.mktemp("inputs")
    shell_blocks.write_inputs(folder)
    return folder


@pytest.fixture
def among_inputs(inputs, tmp_path, monkeypatch):
    monkeypatch.chdir(shutil.copytree(inputs, tmp_path / "work"))


def run_block(block, names):
    """Runs a block; returns what it has printed, or None if it was only parsed."""
    language, code = block["language"], textwrap.dedent(block["body"])
    with contextlib.redirect_stdout(io.StringIO()) as out:
        if language == "python":
            # The tests already have eight devices, and the number can be set only once.
            exec(re.sub(r"jax\.config\.update.*", "", code), names)
        elif language == "yaml":
            yaml.safe_load(code)
            # Later commands read the file under the name that the sentence before gives it.
            before = block.string[: block.start()].rstrip().rpartition("\n")[2]
            for name in re.findall(r"`([\w-]+\.yaml)`", before):
                Path(name).write_text(shell_blocks.with_folders(code), encoding="utf-8")
            return None
        else:
            assert language in ("sh", "bash", ""), f"no test covers a block of {language}"
            if not shell_blocks.follow(code):
                return None
    return "".join(line.rstrip() + "\n" for line in out.getvalue().strip("\n").splitlines())


def with_true_outputs(text):
    """The text of a page, with what each block prints in the block ``text`` that follows it."""
    names, printed, must_be_shown = {"__name__": "page"}, None, False
    is_for_gpus = False

    def visit(block):
        nonlocal printed, must_be_shown, is_for_gpus
        if block["language"] != "text":
            is_for_gpus = "gpu_devices(" in block["body"]
        if is_for_gpus:  # tests/gpu/test_pages.py runs it, and checks its output.
            return block[0]
        if block["language"] == "text":
            assert printed, f"no code that runs prints this:\n{block[0]}"
            real, printed, must_be_shown = printed, None, False
            if is_excerpt(textwrap.dedent(block["body"]), real):
                return block[0]
            return textwrap.indent(f"```text\n{real}```", block[1])
        assert not must_be_shown, f"the page does not show this output:\n{printed}"
        printed = run_block(block, names)
        must_be_shown = bool(printed) and "print(" in block["body"]
        return block[0]

    text = BLOCK.sub(visit, text)
    assert not must_be_shown, f"the page does not show this output:\n{printed}"
    return text


@pytest.mark.slow
@pytest.mark.never_sampled
@pytest.mark.usefixtures("among_inputs")
@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.stem)
def test_blocks_run_and_outputs_are_true(page):
    shell_blocks.follow(BEFORE.get(page.stem, ""))
    text = page.read_text(encoding="utf-8")
    true = with_true_outputs(text)
    if os.environ.get("JDML_UPDATE_SNAPSHOTS"):
        page.write_text(true, encoding="utf-8")
    else:
        assert text == true


@pytest.mark.parametrize(
    "block",
    [
        "py\nx = 1",
        "\nmodel = load_pretrained(path)",
        "text\nan output without code",
        "python\nprint(1)",
        "sh\njdml choose --stesp 3",
        "sh\njdml launch -n 2 -- jdml choose --workers 0",
        "sh\njdml checkpoint list runs/nothing",  # its options are right, so only a run can fail
        "sh\nunknown-program",
        "sh\nmake nothing",
        "sh\npip install 'path/to/jdml[nothing]'",
        "sh\nkubectl apply -f deploy/nothing.yaml",
    ],
)
def test_a_block_that_is_wrong_or_not_covered_fails(block):
    with pytest.raises(AssertionError):
        with_true_outputs(f"```{block}\n```\n")


@pytest.mark.parametrize(
    ("shown", "is_true"),
    [("…\nloss 2", True), ("took … s\n…", True), ("…", False), ("took … 2", False)],
)
def test_an_output_may_leave_out_lines_and_parts_of_a_line(shown, is_true):
    page = f"```python\nprint('took 1 s\\nloss 2')\n```\n```text\n{shown}\n```\n"
    assert (with_true_outputs(page) == page) == is_true


@pytest.mark.slow
@pytest.mark.usefixtures("among_inputs")
def test_an_island_whose_partner_fails_or_never_comes_is_ended(monkeypatch):
    island = shlex.split("jdml train --islands.store store --islands.name home --islands.min 2")
    with pytest.raises(AssertionError, match="status 2"):
        shell_blocks.run_together([island, ["jdml", "nothing"]])
    monkeypatch.setattr(shell_blocks, "PATIENCE", 0.2)
    with pytest.raises(AssertionError, match="hung"):
        shell_blocks.run_together([island])


def test_a_block_waits_for_running_programs_and_sets_only_its_own_variables(monkeypatch):
    """Otherwise XLA's threads may read the environment while it moves, and crash."""
    monkeypatch.setenv("CHANGED", "old")
    before = dict(os.environ)
    result = jax.jit(lambda x: x @ x @ x)(np.ones((1024, 1024), np.float32))
    calls = []
    with monkeypatch.context() as patch:
        patch.setattr(os, "putenv", lambda name, _: calls.append((name, result.is_ready())))
        shell_blocks.follow("export ADDED=new CHANGED=new")
    assert calls == [(b"ADDED", True), (b"CHANGED", True), (b"CHANGED", True)]
    assert dict(os.environ) == before


def test_the_settings_of_glibc_are_those_of_the_commands():
    """glibc ignores a mistyped one, so running the block shows nothing."""
    assert f"export GLIBC_TUNABLES={KEEP_MEMORY}\n" in (ROOT / "docs/training/memory.md").read_text(
        "utf-8"
    )


def test_pages_of_methods_have_only_blocks_that_their_test_runs():
    for page in ROOT.glob("docs/methods/*.md"):
        assert {x["language"] for x in BLOCK.finditer(page.read_text("utf-8"))} <= {"python"}, page
