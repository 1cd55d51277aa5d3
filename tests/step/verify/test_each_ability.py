"""``verify`` and ``explain`` work with each ability, in both entry points and in two processes."""

import subprocess
import sys
from pathlib import Path

import jax
import numpy as np
import pytest
from rich.console import Console

import jdml
from jdml.step.gradients.loss_gradient import LossGradient
from tests.step.test_abilities import ABILITIES, BATCH, WEIGHTS, squared_error
from tests.step.verify.entry_points import in_both_entry_points, prepare
from tests.support.compiling import child_environment

pytestmark = [pytest.mark.slow, in_both_entry_points]


def prepare_ability(entry_point, name, batch=BATCH):
    ability = ABILITIES[name]
    options = {"console": Console(quiet=True), **ability.options}
    if entry_point == "jit":
        options |= ability.jit_options or {}
    # The Trainer's reference has the whole batch, so its parts must not change the loss.
    loss = squared_error if entry_point == "Trainer" and ability.reference_loss else ability.loss
    arguments = WEIGHTS, loss, batch, ability.optimizer
    return prepare(entry_point, *arguments, num_steps=1, **options)


def check_report(report):
    assert any(" trains " in line for line in report.lines)
    assert report.weights.rows


@pytest.mark.parametrize("name", ABILITIES)
def test_verify_changes_nothing_and_tells_a_right_step_from_a_wrong_one(
    entry_point, name, monkeypatch
):
    subject = prepare_ability(entry_point, name)
    before = jax.tree.map(np.array, subject.get_state())
    result = subject.verify()
    assert result
    assert result.errors
    report = subject.explain()
    check_report(report)
    assert any("a device sends up to" in line for line in report.lines)
    jax.tree.map(np.testing.assert_array_equal, subject.get_state(), before)

    differentiate = LossGradient.__call__

    def doubled(self, inputs):
        result = differentiate(self, inputs)
        return result.replace(gradients=jax.tree.map(lambda x: 2 * x, result.gradients))

    monkeypatch.setattr(LossGradient, "__call__", doubled)
    with pytest.warns(jdml.ResultWarning, match="gradients differ"):
        assert not subject.verify()


TWO_PROCESSES = """
import sys, jax, numpy as np
jax.config.update("jax_num_cpu_devices", int(sys.argv[3]))
import jdml
process = jdml.initialize().process_id
from tests.step.verify.test_each_ability import BATCH, check_report, prepare_ability

batch = jax.tree.map(lambda x: np.split(x, 2)[process], BATCH)
subject = prepare_ability(sys.argv[1], sys.argv[2], batch)
result = subject.verify()
assert result and result.errors, result
check_report(subject.explain())
"""


@pytest.mark.parametrize("name", ABILITIES)
def test_in_two_processes(entry_point, name, tmp_path):
    script = tmp_path / "program.py"
    script.write_text(TWO_PROCESSES, "utf-8")
    num_local_devices = 2 ** (len(ABILITIES[name].options["mesh"]) - 1)  # Each axis has size 2.
    command = [sys.executable, "-m", "jdml", "launch", "-n", "2", "--", str(script)]
    command += [entry_point, name, str(num_local_devices)]
    environment = child_environment() | {"PYTHONPATH": str(Path(__file__).parents[3])}
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
