"""On CPUs the training commands start once more, with settings of glibc."""

import os
import platform
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest

from jdml.cli.environment import KEEP_MEMORY, tuned


@pytest.mark.parametrize(
    ("libc", "given", "expected"),
    [
        ("glibc", {"JAX_PLATFORMS": "cpu"}, KEEP_MEMORY),
        ("glibc", {"JAX_PLATFORMS": "cpu", "GLIBC_TUNABLES": ""}, ""),
        ("glibc", {"JAX_PLATFORMS": "cuda,cpu"}, None),
        ("", {"JAX_PLATFORMS": "cpu"}, None),
    ],
)
def test_the_settings_are_added_where_they_help(monkeypatch, libc, given, expected):
    monkeypatch.setattr(platform, "libc_ver", lambda: (libc, ""))
    assert tuned(given).get("GLIBC_TUNABLES") == expected


SCRIPT = Path(sysconfig.get_path("scripts"), "jdml")
CALLER = "import runpy; runpy.run_module('jdml', None, '__main__')"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "restarts"),
    [
        (["-m", "jdml", "finetune", "--data", "a b"], True),
        (["-m", "jdml", "train"], True),
        (["-m", "jdml", "plan"], False),
        (["-c", CALLER, "train"], False),
        (["-m", "cProfile", "-m", "jdml", "train"], False),
        pytest.param(
            [str(SCRIPT), "train"],
            True,
            marks=pytest.mark.skipif(not SCRIPT.exists(), reason="jdml is not installed"),
        ),
    ],
)
def test_only_the_training_commands_restart(tmp_path, monkeypatch, words, restarts):
    report = "print(os.getpid(), os.environ.get('GLIBC_TUNABLES'), sys.orig_argv[1:], flush=True)"
    (tmp_path / "jax.py").write_text(f"import os, sys\n{report}\nos._exit(0)\n")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=":")
    monkeypatch.setenv("JAX_PLATFORMS", "cpu")
    monkeypatch.delenv("GLIBC_TUNABLES", raising=False)
    expected = tuned(os.environ).get("GLIBC_TUNABLES") if restarts else None
    with subprocess.Popen([sys.executable, *words], stdout=subprocess.PIPE, text=True) as process:
        assert process.communicate()[0] == f"{process.pid} {expected} {words}\n"
