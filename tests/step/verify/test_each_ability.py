"""``verify`` and ``explain`` work with each ability, in both entry points and in two processes."""

import subprocess
import sys
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from rich.console import Console

import jdml
from jdml.aggregate import mean_gradients
from jdml.communicate.codecs import int8
from jdml.step.build.gradients.loss_gradient import LossGradient
from tests.custom_step.programs import layers, normal
from tests.step.verify.entry_points import in_both_entry_points, prepare
from tests.support.compiling import child_environment

pytestmark = [pytest.mark.slow, in_both_entry_points]

BATCH = normal(16, 64)
DATA = {"data": 2}
STAGES = {"data": 2, "stage": 2}
HOST = {"optimizer_memory": "pinned_host"}

ABILITIES = {
    "float16": {"mesh": DATA, "precision": "float16"},
    "loss_per_part": {"mesh": DATA, "accumulate": 2, "loss_per_part": True},
    "stages": {"mesh": STAGES, "zero": 1},
    "stage_codec": {"mesh": STAGES, "stage_codec": int8()},
    "stages-workers": {"mesh": STAGES, "workers": "data"},
    # Without ZeRO-3, these weights would be too small to shard.
    "fsdp_codec": {"mesh": {"fsdp": 2}, "zero": 3, "fsdp_codec": int8()},
    "offload": {"mesh": DATA, "zero": 1, **HOST},
    "offload-workers": {"mesh": {"data": 2, "fsdp": 2}, "zero": 1, "workers": "data", **HOST},
}


def loss_fn(weights, x):
    for kernel in weights["layers"]:
        x = x + jnp.tanh(x @ kernel)
    return jnp.mean(x**2)


def prepare_ability(entry_point, name, batch=BATCH):
    options = {"console": Console(quiet=True), **ABILITIES[name]}
    optimizer = optax.sgd(0.1, momentum=0.9)
    if "workers" in options:
        optimizer = optax.chain(mean_gradients("data"), optimizer)
        if entry_point == "Trainer":  # It finds the workers in the optimizer.
            del options["workers"]
    weights = {"layers": layers(64, 64, 64)}
    return prepare(entry_point, weights, loss_fn, batch, optimizer, num_steps=1, **options)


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
    assert bool(result.codec_errors) == name.endswith("_codec")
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

subject = prepare_ability(sys.argv[1], sys.argv[2], np.split(BATCH, 2)[process])
result = subject.verify()
assert result and result.errors, result
check_report(subject.explain())
"""


@pytest.mark.parametrize("name", ABILITIES)
def test_in_two_processes(entry_point, name, tmp_path):
    script = tmp_path / "program.py"
    script.write_text(TWO_PROCESSES, "utf-8")
    num_local_devices = 2 ** (len(ABILITIES[name]["mesh"]) - 1)  # Each axis has size 2.
    command = [sys.executable, "-m", "jdml", "launch", "-n", "2", "--", str(script)]
    command += [entry_point, name, str(num_local_devices)]
    environment = child_environment() | {"PYTHONPATH": str(Path(__file__).parents[3])}
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
