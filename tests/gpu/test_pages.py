"""The commands of the pages that compile for GPUs run, on a tiny model."""

import re
import shlex

import pytest

from tests.support import shell_blocks


@pytest.mark.slow
def test_commands_with_the_option_gpus_run(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    shell_blocks.write_inputs(tmp_path)
    for page in (shell_blocks.ROOT / "README.md", *shell_blocks.ROOT.glob("docs/**/*.md")):
        text = page.read_text("utf-8").replace("\\\n", " ")
        for line in re.findall(r"^ *jdml .*--gpus .*", text, re.MULTILINE):
            shell_blocks.run(shlex.split(line, comments=True))
    assert "Memory of a device" in capsys.readouterr().out
