"""A loss whose derivative rule returns other metrics than its function, in both entry points."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import jdml
from jdml.aggregate import mean_gradients
from jdml.communicate.codecs import int8

pytestmark = pytest.mark.slow

MESH = {"data": 2}
WIDTH = 16
RATE = 2.0**20  # so large that the Trainer's update shows all digits of the gradient


def normal(*shape, seed=0):
    return 0.3 * np.random.default_rng(seed).normal(size=shape).astype(np.float32)


WEIGHTS = [normal(WIDTH, WIDTH, seed=seed) for seed in range(1, 4)]


def network(weights, x):
    for w in weights:
        x += jax.nn.softmax(jnp.einsum("bqd,bkd->bqk", jnp.tanh(x @ w), x)) @ x
    return x.mean((1, 2))


def make_energy(kind, score):
    """As in variational Monte Carlo, the rule centers the examples' values, and reports how."""

    def energy(weights, x):
        values = score(weights, x) ** 2
        return values.mean(), {"center": values}

    def forward(weights, x):
        scores, pullback = jax.vjp(score, weights, x)
        center = jnp.median(scores**2)
        results = (scores**2).mean(), {"center": center, "largest": scores.max()}
        return results, (pullback, (scores**2 - center) / len(scores))

    def backward(residuals, cotangents):
        pullback, factors = residuals
        return pullback(cotangents[0] * factors)

    def jvp(primals, tangents):
        (_, metrics), (_, factors) = forward(*primals)
        loss, _ = function(*primals)
        return (loss, metrics), (jax.jvp(score, primals, tangents)[1] @ factors, metrics)

    if kind == "jvp":
        function = jax.custom_jvp(energy)
        function.defjvp(jvp)
    else:
        function = jax.custom_vjp(energy)
        function.defvjp(forward, backward)
    return function


def make_loss(kind):
    energy = make_energy(kind, lambda _, scores: scores)
    return lambda weights, x: energy((), network(weights, x))


def run_step(entry, loss_fn, x, codec=None, **options):
    """Returns ``((loss, metrics), gradients)``, and the text of the lowered step."""
    if entry == "jit":
        step = jdml.jit(jdml.value_and_grad(loss_fn, has_aux=True), MESH, codec=codec, **options)
        return step(WEIGHTS, x), step.lower(WEIGHTS, x).as_text()
    tx = optax.sgd(RATE)
    if codec is not None:
        tx = optax.chain(mean_gradients("data", codec), tx)
    trainer = jdml.Trainer(WEIGHTS, loss_fn, tx, x, mesh=MESH, **options)
    metrics = dict(trainer.step(x))
    del metrics["worker_grad_norm" if codec else "grad_norm"]
    gradients = jax.tree.map(lambda old, new: (old - new) / RATE, WEIGHTS, trainer.model)
    return ((metrics.pop("loss"), metrics), gradients), trainer.lower().as_text()


def assert_matches_jax(actual, loss_fn, x, tolerance=1e-3):
    """The tolerance is relative to an array's largest entry; the centering cancels digits."""
    expected = jax.jit(jax.value_and_grad(loss_fn, has_aux=True))(WEIGHTS, x)

    def compare(left, right):
        np.testing.assert_allclose(left, right, atol=tolerance * np.abs(right).max(), strict=True)

    jax.tree.map(compare, actual, expected)


# The options, the sequence length, a text that shows the rewrite, and the tolerance. bfloat16 and
# int8 keep 8 bits.
REWRITES = {
    "remat": ({"remat": "full"}, 4, "optimization_barrier", 1e-3),
    "accumulate": ({"accumulate": 2}, 4, "stablehlo.while", 1e-3),
    "precision": ({"precision": "bfloat16"}, 4, "xbf16>", 5e-2),
    "codec": ({"codec": int8()}, 4, "xi8>", 5e-2),
    # CPUs loop over tiles of the scores only if these would not fit.
    "attention": ({"memory": 14e6, "remat": "none", "accumulate": 1}, 512, "stablehlo.while", 1e-3),
}


@pytest.mark.each_value(times=2)
@pytest.mark.parametrize("entry", ["jit", "trainer"])
@pytest.mark.parametrize("kind", ["jvp", "vjp"])
@pytest.mark.parametrize("rewrite", REWRITES)
def test_the_loss_gets_every_rewrite(rewrite, kind, entry):
    options, length, sign, tolerance = REWRITES[rewrite]
    loss_fn, x = make_loss(kind), normal(8, length, WIDTH)
    results, text = run_step(entry, loss_fn, x, **options)
    assert sign in text
    assert sign not in jax.jit(jax.grad(loss_fn, has_aux=True)).lower(WEIGHTS, x).as_text()
    assert_matches_jax(results, loss_fn, x, tolerance)


@pytest.mark.parametrize(("kind", "entry"), [("jvp", "jit"), ("vjp", "trainer")])
def test_a_model_inside_the_rule_gets_micro_batches_and_a_message(kind, entry, capsys):
    loss_fn, x = make_energy(kind, network), normal(8, 4, WIDTH)
    results, text = run_step(entry, loss_fn, x, accumulate=2)
    assert "stablehlo.while" in text
    assert_matches_jax(results, loss_fn, x)
    assert "all layers are inside 'energy', which has a custom" in capsys.readouterr().out


@pytest.mark.parametrize("entry", ["jit", "trainer"])
@pytest.mark.parametrize("kind", ["jvp", "vjp"])
def test_only_differentiated_calls_return_the_metrics_of_the_rule(kind, entry):
    energy = make_energy(kind, lambda _, scores: scores)

    def loss_fn(weights, x):
        scores = network(weights, x)
        _, constant = energy((), jax.lax.stop_gradient(scores))
        losses, metrics = jax.vmap(energy, (None, 0))((), scores.reshape(2, -1))
        return losses.mean(), {"values": constant["center"], "largest": metrics["largest"]}

    x = normal(8, 4, WIDTH)
    results, _ = run_step(entry, loss_fn, x, remat="full")
    assert_matches_jax(results, loss_fn, x)


def test_a_module_updates_its_state_and_evaluates_the_function():
    energy = make_energy("jvp", lambda _, scores: scores)

    def loss_fn(norm, x):
        return energy((), norm(x).sum(1))

    x, norm = normal(8, WIDTH), nnx.BatchNorm(WIDTH, rngs=nnx.Rngs(0))
    trainer = jdml.Trainer(nnx.clone(norm), loss_fn, optax.sgd(0.1), x, mesh=MESH, remat="full")
    (_, expected), _ = nnx.value_and_grad(loss_fn, has_aux=True)(norm, x)
    assert trainer.step(x)["center"] == pytest.approx(float(expected["center"]), rel=1e-4)
    np.testing.assert_allclose(trainer.model.mean[...], norm.mean[...], rtol=1e-4)
    assert "largest" not in trainer.evaluate(x)


def test_the_trainer_names_a_closure_that_prevents_a_rewrite():
    def loss_fn(weights, x):
        scale = x.std()
        rescale = jax.custom_vjp(lambda y: y)
        rescale.defvjp(lambda y: (y, None), lambda _, cotangent: (scale * cotangent,))
        return rescale(network(weights, x)).mean(), {}

    with pytest.raises(ValueError, match="custom derivative in the loss closes over a traced"):
        run_step("trainer", loss_fn, normal(8, 4, WIDTH), remat="full")
