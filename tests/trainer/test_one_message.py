"""The collectives of a step with two workers, read from the compiled program."""

import io
import re

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from rich.console import Console

import jdml
from jdml.aggregate import average_params, consensus_admm, mean_gradients
from jdml.communicate import delayed, error_feedback
from jdml.communicate.codecs import int4, int8, power_sgd, top_k
from jdml.sharding import collectives, make_mesh
from jdml.train import make_step
from tests.support.plans import step_of

SGD = optax.sgd(0.1)
X = np.float32(np.random.default_rng(0).normal(size=(8, 32)))
WEIGHTS = {"kernel": np.float32(np.random.default_rng(1).normal(size=(32, 32)) / 8)}
FOUR_BITS = error_feedback(int4())


def loss_fn(weights, x):
    return jnp.mean((jnp.tanh(x @ weights["kernel"]) - x) ** 2)


def trainer_of(tx, loss=loss_fn, **options):
    console = Console(file=io.StringIO(), width=400)
    options = {"mesh": {"data": 2}} | options
    return jdml.Trainer(WEIGHTS, loss, tx, X, console=console, **options), console.file


def of_codec(program, mesh):
    """The collectives that carry bytes."""
    return [x for x in collectives(program.compile(), mesh) if "u8" in x.dtypes]


METHODS = {
    "int8": lambda topology: optax.chain(mean_gradients("data", int8(), topology), SGD),
    "int4": lambda topology: optax.chain(mean_gradients("data", FOUR_BITS, topology), SGD),
    "local": lambda topology: optax.chain(SGD, average_params("data", 2, None, int8(), topology)),
    "admm": lambda topology: consensus_admm(SGD, "data", 1.0, 2, codec=int8(), topology=topology),
}


@pytest.mark.slow
@pytest.mark.parametrize("method", METHODS)
def test_two_workers_send_one_message_with_no_more_bytes(method):
    (trainer, said), (given, _) = (trainer_of(METHODS[method](x)) for x in (None, "two_phase"))
    one, two = (of_codec(x.lower(), x.mesh) for x in (trainer, given))
    assert [x.kind for x in one] == ["all-gather"]
    assert [x.kind for x in two] == ["all-to-all", "all-gather"]
    assert one[0].sent_bytes <= sum(x.sent_bytes for x in two)
    assert "in one message" in said.getvalue()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "num_arrays"),
    [({}, 1), ({"rho": 1.0}, 1), ({"codec": FOUR_BITS}, 1), ({"adaptive": True}, 2)],
    ids=["default", "given rho", "int4", "adaptive"],
)
def test_a_round_of_admm_sends_its_residuals_with_the_weights(options, num_arrays):
    trainer, _ = trainer_of(consensus_admm(SGD, "data", every=2, **options), local_steps=True)
    sent = collectives(trainer.lower().compile(), trainer.mesh)
    assert sum(len(x.dtypes) if x.kind == "all-reduce" else 1 for x in sent) == num_arrays


def with_floats(weights, x):
    y = jnp.tanh(x @ weights["kernel"])
    penalty = 0.01 * jnp.sum(weights["kernel"] ** 2)
    return jnp.mean((y - x) ** 2) + penalty, {"columns": y.mean(0), "penalty": penalty}


def with_metrics(weights, x):
    loss, metrics = with_floats(weights, x)
    return loss, metrics | {"right": jnp.sum(x @ weights["kernel"] * x > 0) / x.size}


def masked(weights, x):
    mask = x > -0.5
    return jnp.sum((x @ weights["kernel"] - x) ** 2 * mask) / mask.sum(), {}


def root(weights, x):
    loss = loss_fn(weights, x)
    return loss, {"root": jnp.sqrt(loss)}


def exchanging(*arguments):
    adamw = optax.chain(optax.clip_by_global_norm(1.0), optax.adamw(1e-2))
    return optax.chain(mean_gradients("data", *arguments), adamw)


def jitted(tx):
    def update(gradients, state, params, **extra):
        return jax.jit(lambda x: tx.update(x, state, params, **extra))(gradients)

    return optax.GradientTransformationExtraArgs(tx.init, update)


SHARDED = {"mesh": {"data": 2, "fsdp": 2}, "specs": {"kernel": jax.P("fsdp")}}
STEPS = {  # the loss, the chain, options, and the number of arrays that a step sends over data
    "int8": (with_metrics, exchanging(int8()), {}, 1),
    "exact": (with_metrics, exchanging(), {}, 1),
    "int4 with fsdp": (with_metrics, exchanging(FOUR_BITS), SHARDED, 1),
    "micro-batches": (with_floats, exchanging(int8()), {"accumulate": 2}, 1),
    "PowerSGD": (with_metrics, exchanging(power_sgd(2)), {}, 2),
    "PowerSGD in branches": (with_metrics, exchanging(power_sgd(2, False, start_step=1)), {}, 3),
    "four workers": (with_metrics, exchanging(int8()), {"mesh": {"data": 4}}, 2),
    "the backward pass needs the count": (masked, exchanging(int8()), {}, 2),
    "a root needs the sum": (root, exchanging(int8()), {}, 2),
    "a tree carries nothing": (with_metrics, exchanging(int8(), "tree"), {}, 2),
    "nor does a delay": (with_metrics, delayed(exchanging(int8())), {}, 2),
    "nor does an inner trace": (with_metrics, jitted(exchanging(int8())), {}, 2),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", STEPS)
def test_the_exchange_carries_the_metrics_exactly(name):
    loss, tx, options, num_arrays = STEPS[name]
    trainer, _ = trainer_of(tx, loss, **options)
    compiled = trainer.lower().compile()
    # XLA may combine all-reduces, but Gloo sends each array by itself.
    sent = [x for x in collectives(compiled, trainer.mesh) if "data" in x.axes]
    assert sum(len(x.dtypes) if x.kind == "all-reduce" else 1 for x in sent) == num_arrays

    found, (value, metrics) = trainer.step(X), loss(WEIGHTS, X)
    assert found.keys() - {"branch.power_sgd"} == {"loss", "worker_grad_norm", *metrics}
    for key, x in {"loss": value, **metrics}.items():
        np.testing.assert_allclose(found[key], x, rtol=1e-5, atol=1e-6, err_msg=key)
    if loss is not masked:  # each worker's gradient is then that of its own part
        parts = np.split(X, trainer.mesh.shape["data"])
        norms = [optax.tree.norm(jax.grad(loss, has_aux=True)(WEIGHTS, x)[0]) for x in parts]
        np.testing.assert_allclose(found["worker_grad_norm"], np.mean(norms), rtol=1e-5)


@pytest.mark.slow
def test_no_term_is_copied_into_another_order():
    text = trainer_of(METHODS["int8"](None))[0].lower().compile().as_text()
    assert not re.search(r"f32\[(1,)?32,32\]\S* transpose\(", text)


@pytest.mark.parametrize(
    ("codec", "workers"), [(int8(), 4), (None, 2), (error_feedback(top_k(0.1)), 2)], ids=str
)
def test_other_exchanges_keep_their_topology(codec, workers):
    trainer, _ = trainer_of(optax.chain(mean_gradients("data", codec), SGD), mesh={"data": workers})
    assert not step_of(trainer, X).program.function.layout.traced.chain.one_message.is_used


@pytest.mark.slow
def test_make_step_sends_one_message_too():
    mesh = make_mesh({"data": 2}, devices=jax.devices()[:2])
    init_state, step = make_step(lambda w, x, _: (loss_fn(w, x), {}), METHODS["int8"](None), mesh)
    found = of_codec(step.lower(init_state.abstract(WEIGHTS), X), mesh)
    assert [x.kind for x in found] == ["all-gather"]
