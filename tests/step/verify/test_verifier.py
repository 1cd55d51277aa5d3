"""``verify`` does the same in the Trainer and under ``jdml.jit``."""

import re
import subprocess
import sys
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jdml
from jdml.step.verify import memory
from tests.custom_step.programs import layers, mlp, normal
from tests.step.verify.entry_points import in_both_entry_points, verify
from tests.support.compiling import child_environment

pytestmark = [pytest.mark.slow, in_both_entry_points]

X = normal(8, 4)


@pytest.fixture(autouse=True)
def without_arrays_of_other_tests(monkeypatch):
    monkeypatch.setattr(memory, "count_other_array_bytes", lambda *_: 0)


def mean_square(weights, x):
    return jnp.mean(mlp(weights, x) ** 2)


def test_a_wrong_rewrite_is_found_and_the_step_keeps_its_precision(entry_point, monkeypatch):
    precisions = set()

    def steeper(x):
        return 1.01 * x - jax.lax.stop_gradient(0.01 * x)

    def wrong_remat(loss, fraction, **policies):
        def rewritten(params, *others):
            precisions.add(jax.default_matmul_precision.value)  # it decides on kernels for TPUs
            return loss(jax.tree.map(steeper, params), *others)

        return rewritten

    monkeypatch.setattr("jdml.compiler.passes.remat_blocks", wrong_remat)
    with pytest.warns(UserWarning, match="4 of 4 gradients differ"):
        verify(entry_point, layers(4, 4, 4, 4, 4), mean_square, X, remat="full")
    assert precisions == {jax.default_matmul_precision.value}


def test_the_tolerance_follows_the_rounding_of_a_deep_model_in_bfloat16(entry_point):
    def loss_fn(weights, x):
        def block(x, pair):
            return x + jax.nn.relu(jax.nn.standardize(x @ pair[0], 0)) @ pair[1], None

        return jnp.mean(jax.lax.scan(block, x, weights)[0] ** 2)

    random = np.random.default_rng(0)
    weights = list(np.float32(random.normal(size=(2, 20, 64, 64)) / 6))
    x = np.float32(random.normal(size=(64, 64)))
    result = verify(entry_point, weights, loss_fn, x, mesh={"model": 2}, precision="bfloat16")
    assert result
    assert 0.04 < max(result.errors.values()) < result.tolerance < 1
    assert "counts as rounding, so verify the model with a higher precision" in str(result)


def test_it_cannot_tell_if_rounding_hides_the_answer(entry_point):
    def loss_fn(weights, x):  # near its minimum, where 16 bits leave nothing of the gradient
        return jnp.mean((x @ weights - 1.0001 * x @ X[:4]) ** 2)

    subject = {"Trainer": "Trainer", "jit": "step"}[entry_point]
    with pytest.warns(UserWarning, match=f"cannot tell .* verify a {subject} without precision="):
        result = verify(entry_point, X[:4], loss_fn, X, precision="bfloat16")
    assert not result
    assert set(result.undecided) >= set(result.errors)
    assert not result.differing


def test_an_accuracy_that_rounding_decides_is_not_compared(entry_point):
    def loss_fn(weights, batch):
        logits = batch[0] @ weights
        loss = optax.softmax_cross_entropy_with_integer_labels(logits, batch[1]).mean()
        return loss, {"accuracy": jnp.mean(logits.argmax(1) == batch[1])}

    def train(weights, batch):
        gradients, metrics = jdml.grad(loss_fn, has_aux=True)(weights, batch)
        return weights - 0.1 * gradients, metrics

    random = np.random.default_rng(0)
    weights = np.float32(1 + 1e-3 * random.normal(size=(32, 1000)))  # In 16 bits, logits are tied.
    x = np.float32(abs(random.normal(size=(256, 32))))
    batch = x, np.argmax(x @ weights, 1)
    if entry_point == "Trainer":
        result = verify(entry_point, weights, loss_fn, batch, precision="bfloat16")
    else:
        result = jdml.jit(train, {"data": 2}, precision="bfloat16").verify(weights, batch)
    assert result
    assert "accuracy, which rounding can change abruptly" in str(result)


def test_it_takes_as_many_examples_as_the_plain_program_can(entry_point):
    weights = layers(4, 256, 4)
    x = normal(128, 32, 4)  # An example's hidden units and their gradients take 0.07 MB at least.
    result = verify(entry_point, weights, mean_square, x, mesh={}, memory=2e6)
    assert result
    (rows,) = map(int, re.findall(r"all but the first (\d+) of 128 examples", str(result)))
    assert rows in (8, 16)
    assert result.loss == pytest.approx(float(mean_square(weights, x[:rows])), rel=1e-5)


def test_a_reference_that_cannot_fit_gives_the_remedy(entry_point):
    with pytest.raises(
        ValueError, match=r"verify: the comparison needs .* may use .* fewer layers"
    ):
        verify(entry_point, layers(256, 256, 256), mean_square, normal(2, 256), memory=1.9e6)


TWO_PROCESSES = """
import sys, jax
jax.config.update("jax_num_cpu_devices", 2)
import jdml
from tests.custom_step.programs import layers, mlp, normal
from tests.step.verify.entry_points import verify

x = normal(4, 256, seed=jdml.initialize().process_id)
loss_fn = lambda weights, x: mlp(weights, x).var()
result = verify(sys.argv[1], layers(256, 256, 256), loss_fn, x, mesh={"model": 4}, memory=2.4e6)
assert result and result.reference.startswith("fsdp=4 on 4 devices (cpu), sharded"), result
"""


def test_two_processes_move_a_large_model_to_the_plainest_other_mesh(entry_point, tmp_path):
    script = tmp_path / "program.py"
    script.write_text(TWO_PROCESSES, "utf-8")
    command = [sys.executable, "-m", "jdml", "launch", "-n", "2", "--", str(script), entry_point]
    environment = child_environment() | {"PYTHONPATH": str(Path(__file__).parents[3])}
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
