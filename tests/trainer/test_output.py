"""All that a run prints, in one process and in two."""

import re
import subprocess
import sys

import jax
import pytest

from jdml.train import STOPPED
from tests.support.compiling import child_environment
from tests.support.one_weight import make, rows
from tests.support.shown_output import is_excerpt

pytestmark = pytest.mark.usefixtures("without_pictures")

PLAIN = """\
jdml: one device (cpu)
training: waited … s for the compiler
training  1/2  loss 1.000  epoch 1.00  … samples/s
training  2/2  loss 0.250  epoch 2.00  … samples/s
"""

PROGRAM = """\
import signal, jdml, numpy as np, optax
from jdml.runtime.warn import warn_once_per_job

def batches(step):
    if step == 2:
        signal.raise_signal(signal.SIGINT)
    return np.ones((8, 1), "f4")

signal.signal(signal.SIGINT, signal.default_int_handler)
model, loss = {"w": np.zeros(1, "f4")}, lambda model, x: ((model["w"] - x) ** 2).mean()
trainer = jdml.Trainer(model, loss, optax.sgd(0.25), batches(0), mesh={"data": 2})
warn_once_per_job("fit: a warning.", jdml.ResultWarning)
trainer.fit(batches, "run", 10**6, plot=False)
"""

IN_TWO = """\
[0] jdml: mesh data=2 on 2 devices (cpu)
[0] training: all processes pass the same batch, which is the global batch
[0] training: waited … s for the compiler; each device sends … B per step over 'data'
[0] jdml: the run in … was stopped at step … of 1000000, and saved; the same call resumes from there
"""

IN_TWO_ON_STDERR = """\
[0] program.py:12: ResultWarning: fit: a warning.
[0]   warn_once_per_job(…
[0] jdml: the run in … is not finished; exit status 75
"""


def test_a_plain_run_prints_its_mesh_and_its_progress(tmp_path, capfd):
    make(mesh=None, devices=jax.devices()[:1]).fit([rows(1)], tmp_path, 2)
    printed, errors = capfd.readouterr()
    assert is_excerpt(PLAIN, printed), printed
    assert not errors


@pytest.mark.slow
def test_two_processes_warn_once_and_print_nothing_of_other_libraries_after_ctrl_c(tmp_path):
    (tmp_path / "program.py").write_text(PROGRAM)
    command = [sys.executable, "-m", "jdml", "launch", "-n", "2", "--", "program.py"]
    options = {"cwd": tmp_path, "env": child_environment(), "capture_output": True, "text": True}
    done = subprocess.run(command, check=False, **options)
    assert done.returncode == STOPPED, done.stderr
    assert is_excerpt(IN_TWO, re.sub(r"\[0\] training  .*\n", "", done.stdout)), done.stdout
    by_process = sorted(done.stderr.splitlines(keepends=True), key=lambda line: line[:3])
    assert is_excerpt(IN_TWO_ON_STDERR, "".join(by_process)), done.stderr
