"""An export that only process 0 calls ends the job, and a killed one leaves nothing behind."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

import jdml
from jdml.runtime import replacing
from tests.support.compiling import child_environment
from tests.support.renumbered import RENUMBERED
from tests.support.waiting import PATIENCE
from tests.weights.tensors import drawn, save_folder

pytestmark = pytest.mark.slow

PROGRAM = Path(__file__).with_name("rank_0_program.py")
KILLED = """
import os, signal, sys, jdml, numpy
replace = os.replace
def replace_or_die(source, target):
    if os.fspath(target).endswith(sys.argv[3]):
        os.kill(os.getpid(), signal.SIGKILL)
    return replace(source, target)
os.replace = replace_or_die
jdml.export({"w": numpy.zeros(2)}, sys.argv[1], like=sys.argv[2], config={"size": 2})
"""


def run(*arguments):
    return subprocess.run(
        [sys.executable, *arguments],
        cwd=PROGRAM.parents[2],
        env=child_environment(),
        capture_output=True,
        text=True,
        timeout=PATIENCE,
    )


def launch(then, folder):
    return run("-m", "jdml", "launch", "-n", "2", "--", *RENUMBERED, PROGRAM, then, folder)


@pytest.mark.parametrize("then", ["ends", "synchronizes", "computes", "trains"])
def test_an_export_under_if_rank_0_ends_the_job_with_one_line(then, tmp_path):
    done = launch(then, tmp_path)
    output = done.stdout + done.stderr
    assert done.returncode, output
    assert output.count("Call it in every process, and not under `if rank == 0`") == 1, output
    assert not list(tmp_path.iterdir())


def test_a_late_process_is_waited_for(tmp_path):
    done = launch("is late", tmp_path)
    assert done.returncode == 0, done.stdout + done.stderr
    assert load_file(tmp_path / "model.safetensors")["x"].all()


@pytest.mark.parametrize(
    ("killed_in", "kept_in"), [(".jdml-partial", ""), ("out", ".jdml-earlier")]
)
def test_the_next_export_removes_what_a_killed_one_has_left(killed_in, kept_in, tmp_path):
    source, out = save_folder(tmp_path / "source", {"w": drawn(2)}, {"size": 1}), tmp_path / "out"
    jdml.export({"w": drawn(2)}, out, like=source)
    killed = run("-c", KILLED, out, source, f"{killed_in}/model.safetensors")
    assert killed.returncode == -signal.SIGKILL
    assert (out / kept_in / "config.json").exists()
    np.testing.assert_array_equal(load_file(out / kept_in / "model.safetensors")["w"], drawn(2))
    with replacing(out / "notes.txt") as other_writer:
        jdml.export({"w": drawn(2)}, out, like=source, config={"size": 3})
        other_writer.write("still being written")
    assert sorted(os.listdir(out)) == ["config.json", "model.safetensors", "notes.txt"]


@pytest.mark.parametrize("name", ["two_hosts_program.py", "stacked_program.py"])
def test_two_processes_check_their_weights_together(tmp_path, name):
    program = PROGRAM.with_name(name)
    done = run("-m", "jdml", "launch", "-n", "2", "--", *RENUMBERED, program, tmp_path)
    assert done.returncode == 0, done.stdout + done.stderr
