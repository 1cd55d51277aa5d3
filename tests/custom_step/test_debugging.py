"""JAX's debugging tools point to the user's code under ``jdml.jit``."""

import functools
import io
import re
import subprocess
import sys
import traceback
from pathlib import Path

import flax
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import jdml
from jdml.aggregate import consensus_admm, mean_gradients
from jdml.communicate.codecs import int8
from tests.support.compiling import child_environment

X = np.random.default_rng(0).uniform(1, 2, (16, 64)).astype(np.float32)
SGD = optax.sgd(0.01, momentum=0.9)
SETUPS = {
    "plain": ({}, SGD),
    "donated": ({"donate_argnums": (0, 1)}, SGD),
    "accumulated": ({"accumulate": 2}, SGD),
    "remat": ({"remat": "full"}, SGD),
    "int8": ({"codec": int8(), "accumulate": 2}, SGD),
    "own mesh": ({}, SGD),
    "admm": ({"workers": "data"}, consensus_admm(SGD, "data", every=2)),
    "int8 workers": ({"workers": "data"}, optax.chain(mean_gradients("data", int8()), SGD)),
}


def create(tx=SGD):
    rngs = nnx.Rngs(0)
    model = nnx.Sequential(nnx.Linear(64, 64, rngs=rngs), jnp.tanh, nnx.Linear(64, 64, rngs=rngs))
    return model, nnx.Optimizer(model, tx, wrt=nnx.Param)


def make_step(loss_fn, library=jdml, **options):
    def train_step(model, optimizer, x):
        loss, grads = library.value_and_grad(loss_fn)(model, x)
        optimizer.update(model, grads)
        return loss

    return library.jit(train_step, **options)


def set_up(name, loss_fn):
    options, tx = SETUPS[name]
    mesh = jax.make_mesh((2, 2), ("dp", "fsdp")) if name == "own mesh" else {"data": 2, "fsdp": 2}
    step = make_step(loss_fn, mesh=mesh, **options)
    return step, step.init(lambda: create(tx), X)


def fragile_loss(model, x):
    roots = jnp.sqrt((model(x) ** 2 + 1) * x)  # culprit
    return roots.mean()


def ending_in(value):
    """Returns a batch in which only the last device gets this value."""
    batch = X.copy()
    batch[-1, -1] = value
    return batch


@pytest.mark.slow
@pytest.mark.parametrize("setup", SETUPS)
def test_debug_nans_names_the_line_and_keeps_the_state(setup):
    step, state = set_up(setup, fragile_loss)
    with jax.debug_nans(True):
        # At 0, only the derivative of the square root is not finite.
        with pytest.raises(FloatingPointError, match=r"an infinity\n.*# culprit"):
            step(*state, ending_in(0))
        loss = step(*state, X)
    np.testing.assert_allclose(np.mean(loss), fragile_loss(create()[0], X), rtol=1e-5)  # rounding


@pytest.mark.slow
def test_debug_nans_can_be_turned_on_for_one_call():
    step, state = set_up("donated", fragile_loss)
    step(*state, X)
    for value, origin in [(-1, r"sqrt makes a NaN\n.*# culprit"), (np.nan, "argument x holds")]:
        with jax.debug_nans(True), pytest.raises(FloatingPointError, match=origin):
            step(*state, ending_in(value))
    kernel = state[0].layers[0].kernel.get_value()
    step(*state, X)
    assert kernel.is_deleted()


@pytest.mark.slow
def test_debug_infs_blames_an_overflow_and_not_a_mask():
    @jdml.jit(donate_argnums=0)
    def step(w, x):
        weights = jax.nn.softmax(jnp.where(x > 1.5, x * w, -jnp.inf))
        return w + (weights + jnp.exp(x)).mean(0)

    with jax.debug_nans(True):
        step(jnp.ones(64), ending_in(100))
    with jax.debug_infs(True), pytest.raises(FloatingPointError, match="exp makes an infinity"):
        step(jnp.ones(64), ending_in(100))


IN_TWO_PROCESSES = """
import jdml
rank, _ = jdml.initialize()
from tests.custom_step.test_debugging import *
jax.config.update("jax_debug_nans", True)
for options, tx in (SETUPS["donated"], SETUPS["admm"]):
    step = make_step(fragile_loss, mesh={"data": -1}, host_batch="local", **options)
    state = step.init(lambda: create(tx), X[rank::2])
    for value, origin in [(-1, "# culprit"), (np.nan, "argument x")]:
        with pytest.raises(FloatingPointError, match=origin):
            step(*state, ending_in(value)[rank::2])
    step(*state, X[rank::2])
"""


def run_python(*arguments):
    environment = child_environment() | {"PYTHONPATH": str(Path(__file__).parents[2])}
    subprocess.run([sys.executable, *arguments], env=environment, check=True, timeout=300)


@pytest.mark.slow
def test_all_processes_report_the_nan_of_one(tmp_path):
    (script := tmp_path / "program.py").write_text(IN_TWO_PROCESSES)
    run_python("-m", "jdml", "launch", "-n", "2", "--", script)


@pytest.mark.slow
@pytest.mark.parametrize("setup", ["plain", "accumulated", "remat", "int8", "own mesh", "admm"])
def test_a_breakpoint_opens_in_the_users_frame(setup):
    commands = io.StringIO("p hidden.shape\nbt\nc\n" * 8)
    output = io.StringIO()

    def loss_fn(model, x):
        hidden = model(x)
        jax.debug.print("before the breakpoint")
        jax.debug.breakpoint(backend="cli", stdin=commands, stdout=output)
        return (hidden**2).mean()

    step, state = set_up(setup, loss_fn)
    jax.block_until_ready(step(*state, X))
    jax.effects_barrier()
    shapes = re.findall(r"\(\d+, 64\)", output.getvalue())
    assert shapes == (["(8, 64)"] * 2 if setup == "admm" else ["(16, 64)"])
    assert str(Path(jdml.__file__).parent) not in output.getvalue()


@pytest.mark.parametrize("axis", ["data", "batch"])
def test_a_tracer_error_names_the_step_and_its_argument(axis):
    def step(w, batch):
        return w if batch["flag"] else -w

    with pytest.raises(TypeError, match=r"function step at .*test_debugging.*argument batch/flag"):
        jdml.jit(step, jax.make_mesh((2,), (axis,)))(X, {"flag": True})


@pytest.mark.slow
def test_a_tracer_error_names_the_loss_and_its_argument():
    def loss_fn(network, x):
        return float(network.layers[0].bias[0])

    with pytest.raises(TypeError, match=r"function loss_fn at .*argument network/layers/0/bias"):
        make_step(loss_fn)(*create(), X)


@pytest.mark.slow
def test_a_traceback_is_as_short_as_under_nnx():
    def count_frames(library):
        with pytest.raises(TypeError, match="contracting dimensions") as caught:
            make_step(lambda model, x: model(x.T).sum(), library)(*create(), X)
        return len(traceback.extract_tb(caught.tb))

    assert count_frames(jdml) <= count_frames(nnx)


@pytest.mark.slow
def test_a_nan_keeps_its_line_in_recomputed_layers_of_micro_batches():
    def loss_fn(model, x):
        hidden = x
        for layer in model.layers[::2]:
            hidden = hidden + jnp.linalg.norm(layer(hidden) * x[:, -1:], axis=1)[:, None]  # culprit
        return hidden.mean()

    step = make_step(loss_fn, mesh={"data": 2}, accumulate=2, remat="full")
    with jax.debug_nans(True), pytest.raises(FloatingPointError, match="# culprit"):
        step(*create(), ending_in(0))


@pytest.mark.slow
def test_programs_have_the_names_that_jax_gives_them():
    def evaluate(x, scale=1):
        return scale * x.sum()

    class Evaluator:
        def __call__(self, x):
            return x.sum()

    for function in (evaluate, functools.partial(evaluate, scale=2), lambda x: -x, Evaluator()):
        texts = [jit(function).lower(X).as_text() for jit in (jax.jit, jdml.jit)]
        assert len({re.search(r"module @\S+", text)[0] for text in texts}) == 1


@pytest.mark.slow
def test_an_ordered_print_needs_one_device(capsys):
    def loss_fn(model, x):
        jax.debug.print("rows: {}", len(x), ordered=True)
        return model(x).mean()

    line = loss_fn.__code__.co_firstlineno + 1
    for setup in ("plain", "int8", "admm"):
        step, state = set_up(setup, loss_fn)
        with pytest.raises(ValueError, match=f"test_debugging.py:{line} has ordered=True"):
            step(*state, X)
    make_step(loss_fn, devices=jax.devices()[:1])(*create(), X)
    jax.effects_barrier()
    assert capsys.readouterr().out.count("rows: 16") == 1


SOURCE_LINES = """
import jax
from flax import nnx
from jdml.tracing.walk import source_line
assert "site-packages" not in jax.__file__ + nnx.__file__
layer = nnx.Linear(2, 2, rngs=nnx.Rngs(0))
jaxpr = jax.make_jaxpr(lambda x: layer(x))(jax.numpy.ones(2))
assert set(map(source_line, jaxpr.eqns)) == {f"{__file__}:7"}
"""


@pytest.mark.slow
def test_source_lines_skip_frameworks_that_are_installed_beside_the_script(tmp_path):
    for package in (jax, flax):
        (tmp_path / package.__name__).symlink_to(package.__path__[0])
    (script := tmp_path / "jax_model.py").write_text(SOURCE_LINES)
    run_python(script)
