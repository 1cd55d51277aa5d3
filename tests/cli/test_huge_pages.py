"""The training commands start once more, with glibc's setting for huge pages."""

import os
import subprocess
import sys

import pytest

from jdml.cli import huge_pages

ON = "glibc.malloc.hugetlb=1"


@pytest.mark.parametrize(
    ("mode", "given", "expected"),
    [
        ("always [madvise] never", None, ON),
        ("always [madvise] never", "glibc.malloc.arena_max=2", f"glibc.malloc.arena_max=2:{ON}"),
        ("always [madvise] never", "glibc.malloc.hugetlb=0", "glibc.malloc.hugetlb=0"),
        ("[always] madvise never", None, None),
        (None, None, None),
    ],
)
def test_the_setting_is_added_where_it_helps(tmp_path, monkeypatch, mode, given, expected):
    monkeypatch.setattr(huge_pages, "_MODE", tmp_path / "enabled")
    if mode:
        (tmp_path / "enabled").write_text(mode)
    found = huge_pages.with_huge_pages({"GLIBC_TUNABLES": given} if given else {})
    assert found.get("GLIBC_TUNABLES") == expected


CALLER = "import runpy, sys; sys.argv[1:] = ['train']; runpy.run_module('jdml', None, '__main__')"


@pytest.mark.parametrize(
    ("words", "restarts"),
    [
        (["-m", "jdml", "finetune", "--data", "a b"], True),
        (["-m", "jdml", "train"], True),
        (["-m", "jdml", "plan"], False),
        (["-c", CALLER], False),
    ],
)
def test_only_the_training_commands_restart(tmp_path, monkeypatch, words, restarts):
    report = "print(os.getpid(), os.environ.get('GLIBC_TUNABLES'), sys.orig_argv[1:], flush=True)"
    (tmp_path / "jax.py").write_text(f"import os, sys\n{report}\nos._exit(0)\n")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=":")
    monkeypatch.delenv("GLIBC_TUNABLES", raising=False)
    expected = huge_pages.with_huge_pages(os.environ).get("GLIBC_TUNABLES") if restarts else None
    with subprocess.Popen([sys.executable, *words], stdout=subprocess.PIPE, text=True) as process:
        assert process.communicate()[0] == f"{process.pid} {expected} {words}\n"
