"""The pages' programs for GPUs run, and so do their commands, on a tiny model."""

import re
import shlex

import pytest

from tests.support import shell_blocks
from tests.support.shown_output import is_excerpt


@pytest.mark.slow
def test_commands_with_the_option_gpus_run(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    shell_blocks.write_inputs(tmp_path)
    for page in (shell_blocks.ROOT / "README.md", *shell_blocks.ROOT.glob("docs/**/*.md")):
        text = page.read_text("utf-8").replace("\\\n", " ")
        for line in re.findall(r"^ *jdml .*--gpus .*", text, re.MULTILINE):
            shell_blocks.run(shlex.split(line, comments=True))
    assert "Memory of a device" in capsys.readouterr().out


@pytest.mark.slow
def test_programs_with_gpu_devices_print_what_the_pages_show(capsys):
    text = "".join(page.read_text("utf-8") for page in shell_blocks.ROOT.glob("docs/**/*.md"))
    programs = re.findall(
        r"```python\n([^`]*gpu_devices\([^`]*)```\n(?:\n```text\n([^`]*)```)?", text
    )
    assert programs
    for code, shown in programs:
        exec(code, {})
        printed = capsys.readouterr().out
        assert is_excerpt(shown, printed), printed
