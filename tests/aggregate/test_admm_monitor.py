"""Every entry point says once why ADMM diverges, and says nothing about a run that trains."""

import contextlib
import functools
import warnings

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from rich.console import Console

import jdml
from jdml.aggregate import consensus_admm
from jdml.aggregate.admm_monitor import make_monitor
from jdml.aggregate.description import recording_inits
from jdml.train import NotFiniteError, fit, make_step

RNG = np.random.default_rng(0)
BATCHES = RNG.standard_normal((400, 16, 4), np.float32)
LINEAR = {"head": np.zeros(4, np.float32)}
NETWORK = {"hidden": RNG.standard_normal((4, 4), np.float32) / 2, "head": np.ones(4, np.float32)}
SGD = optax.sgd(0.03, momentum=0.9)
QUIET = Console(quiet=True)


def loss_fn(weights, inputs, scale=1.0):
    features = jnp.tanh(inputs @ weights["hidden"]) if "hidden" in weights else inputs
    return scale * jnp.mean((features @ weights["head"] - jnp.sin(inputs.sum(-1))) ** 2)


def with_trainer_step(weights, loss, tx, batches, folder):
    trainer = jdml.Trainer(weights, loss, tx, batches[0], mesh=two_workers(), console=QUIET)
    for batch in batches:
        trainer.step(batch)


def with_trainer_fit(weights, loss, tx, batches, folder):
    trainer = jdml.Trainer(weights, loss, tx, batches[0], mesh=two_workers(), console=QUIET)
    trainer.fit(list(batches), folder, len(batches), plot=False)


def with_make_step(weights, loss, tx, batches, folder):
    init, step = make_step(
        lambda w, x, key: (loss(w, x), {}), tx, two_workers(), steps_per_call=2, local_steps=True
    )
    state = init(weights)
    for pair in batches.reshape(-1, 2, *batches.shape[1:]):
        state, _ = jax.block_until_ready(step(state, pair))


def with_fit(weights, loss, tx, batches, folder):
    init, step = make_step(lambda w, x, key: (loss(w, x), {}), tx, two_workers())
    fit(step, init(weights), iter(batches), len(batches), mesh=step.mesh, console=QUIET)


def with_jit(weights, loss, tx, batches, folder, grad=jdml.grad):
    def train_step(params, state, batch):
        updates, state = tx.update(grad(loss)(params, batch), state, params)
        return optax.apply_updates(params, updates), state

    def create():
        params = jax.tree.map(jnp.asarray, weights)
        return params, tx.init(params)

    step = jdml.jit(train_step, two_workers(), workers="data", donate_argnums=(0, 1), console=QUIET)
    state = step.init(create, batches[0])
    for batch in batches:
        state = step(*state, batch)


def two_workers():
    return jdml.make_mesh({"data": 2}, devices=jax.devices()[:2])


@contextlib.contextmanager
def warns_once(text):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", jdml.NumericalWarning)
        yield
    (message,) = (str(warning.message) for warning in caught)
    assert text in message
    assert "Pass from_consensus=True" in message


each_entry_point = pytest.mark.parametrize(
    "train", [with_trainer_step, with_trainer_fit, with_make_step, with_fit, with_jit]
)


@pytest.mark.slow
@each_entry_point
def test_a_network_gets_the_warning_before_its_first_step(train, tmp_path):
    with warns_once("grows 1000-fold in"):
        train(NETWORK, loss_fn, consensus_admm(SGD, "data", 0.1, 3), BATCHES[:2], tmp_path)


@pytest.mark.slow
@each_entry_point
def test_a_flat_linear_model_gets_it_when_the_residual_has_grown(train, tmp_path):
    flat = functools.partial(loss_fn, scale=0.01)
    with warns_once("admm_primal, keeps growing"):
        train(LINEAR, flat, consensus_admm(SGD, "data", 0.1, 3), BATCHES, tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("weights", "options"),
    [(LINEAR, {"every": 3}), (NETWORK, {"every": 10}), (NETWORK, {"from_consensus": True})],
)
def test_settings_that_train_get_no_warning(weights, options):
    with_fit(weights, loss_fn, consensus_admm(SGD, "data", 0.1, **options), BATCHES, None)


@pytest.mark.slow
def test_adam_gets_it_while_training():
    tx = consensus_admm(optax.adam(0.03), "data", 1.0, 2)
    with warns_once("admm_primal, keeps growing"):
        with_jit(NETWORK, loss_fn, tx, BATCHES, None, grad=jax.grad)


@pytest.mark.slow
def test_an_early_nan_is_blamed_only_on_unstable_settings():
    batches = BATCHES[:4] * np.float32([1, 1, np.nan, 1])[:, None, None]
    with warns_once("no longer finite"), pytest.raises(NotFiniteError):
        with_fit(LINEAR, loss_fn, consensus_admm(SGD, "data", 0.1, 3), batches, None)
    with pytest.raises(NotFiniteError):
        with_fit(LINEAR, loss_fn, consensus_admm(SGD, "data", 0.1, 10), batches, None)


ROUNDS = np.arange(1, 101)


@pytest.mark.parametrize(
    ("residuals", "norms", "options", "diverges"),
    [
        pytest.param(1.2**ROUNDS, 1.2**ROUNDS, {}, True, id="far apart from the start"),
        pytest.param(ROUNDS / 50, np.hypot(1, ROUNDS / 50), {}, True, id="slow drift"),
        pytest.param(1.2**ROUNDS, ROUNDS, {"relative_tolerance": 0}, True, id="no norm"),
        pytest.param(1.1**ROUNDS, 0 * ROUNDS + 1e5, {}, False, id="leaving a plateau"),
        pytest.param(ROUNDS**2, ROUNDS**2, {}, False, id="warmup from zero weights"),
        pytest.param(ROUNDS / 200, np.linspace(1, 0.5, 100), {}, False, id="shrinking weights"),
    ],
)
def test_an_ordinary_rise_is_no_divergence(residuals, norms, options, diverges):
    with recording_inits() as inits:
        consensus_admm(SGD, "data", 0.1, 8, **options).init(np.zeros(2, np.float32))
    monitor = make_monitor(inits[0], num_workers=2)
    tolerances = 2e-4 + options.get("relative_tolerance", 1e-3) * norms
    with warns_once("keeps growing") if diverges else contextlib.nullcontext():
        for values in zip(np.float32(residuals), np.float32(tolerances), strict=True):
            residual, tolerance = jax.device_put(values)
            monitor.after_steps({"admm_primal": residual, "admm_primal_tolerance": tolerance}, 8)
