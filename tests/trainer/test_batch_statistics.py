"""A scanned NNX model that sows a balancing loss trains in micro-batches as on one device."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from rich.console import Console

import jdml
from jdml.aggregate import mean_gradients
from jdml.communicate.codecs import int8
from jdml.sharding import bytes_per_axis, collectives
from jdml.sharding.programs.memory import peak_bytes
from tests.compiler.gradient_passes.accumulation.losses import assert_close
from tests.support.plans import plan_of, step_of
from tests.support.sharded import assert_trainer_split

pytestmark = pytest.mark.slow

WIDTH, HIDDEN, EXPERTS, CHOSEN = 32, 256, 4, 2
_random = np.random.default_rng(0)
# Each sequence has an offset, so micro-batches prefer different experts.
X = np.float32(_random.normal(size=(16, 8, WIDTH)) + _random.normal(size=(16, 1, WIDTH)))
SGD = optax.sgd(1.0)


class Balance(nnx.Variable):
    pass


class Layer(nnx.Module):
    def __init__(self, key):
        keys = jax.random.split(key, 3)
        self.router = nnx.Param(jax.random.normal(keys[0], (WIDTH, EXPERTS)) / 4)
        self.up = nnx.Param(jax.random.normal(keys[1], (EXPERTS, WIDTH, HIDDEN)) / 6)
        self.down = nnx.Param(jax.random.normal(keys[2], (EXPERTS, HIDDEN, WIDTH)) / 16)
        self.balance = Balance(jnp.zeros(()))

    def __call__(self, x):
        tokens = x.reshape(-1, WIDTH)
        p = jax.nn.softmax(tokens @ self.router[...])
        gates, chosen = jax.lax.top_k(p, CHOSEN)
        sizes = jnp.bincount(chosen.ravel(), length=EXPERTS)
        self.balance[...] = EXPERTS * jnp.sum(sizes.astype("f4") / chosen.size * p.mean(0))
        order = jnp.argsort(chosen.ravel())
        hidden = jnp.tanh(jax.lax.ragged_dot(tokens[order // CHOSEN], self.up[...], sizes))
        rows = jax.lax.ragged_dot(hidden, self.down[...], sizes)[jnp.argsort(order)]
        return x + jnp.einsum("tkd,tk->td", rows.reshape(-1, CHOSEN, WIDTH), gates).reshape(x.shape)


def create():
    return nnx.vmap(Layer)(jax.random.split(jax.random.key(0), 4))


def loss_fn(layers, x):
    y = nnx.scan(lambda layer, x: layer(x), in_axes=(0, nnx.Carry), out_axes=nnx.Carry)(layers, x)
    return jnp.mean(y**2) + layers.balance[...].sum()


def make(optimizer=SGD, x=X, **options):
    return jdml.Trainer(create, loss_fn, optimizer, x, console=Console(quiet=True), **options)


def make_step(value_and_grad):
    def step(model, x):
        loss, gradients = value_and_grad(loss_fn)(model, x)
        nnx.update(model, jax.tree.map(jnp.subtract, nnx.state(model, nnx.Param), gradients))
        return loss

    return step


def assert_is_plain(model, loss):
    wanted = create()
    assert_close(loss, nnx.jit(make_step(nnx.value_and_grad))(wanted, X))
    assert_close(jax.tree.leaves(model), jax.tree.leaves(wanted))


@pytest.mark.parametrize(
    "options",
    [
        {"mesh": {"data": 2}},
        {"mesh": {"fsdp": 2}, "remat": "dots"},
        {
            "mesh": {"data": 2},
            "optimizer": optax.chain(mean_gradients("data"), SGD),
            "remat": "full",
        },
    ],
    ids=["data", "fsdp", "workers"],
)
def test_micro_batches_have_the_balancing_loss_of_the_whole_batch(options):
    trainer = make(accumulate=4, **options)
    loss = trainer.step(X)["loss"]
    assert_is_plain(trainer.model, loss)
    assert_trainer_split(trainer)
    assert step_of(trainer, X).program.function.gradient.loss.split_report.passes == 2


def test_with_a_codec():
    trainer = make(optax.chain(mean_gradients("data", int8()), SGD), mesh={"data": 2}, accumulate=4)
    assert trainer.verify(X)
    assert step_of(trainer, X).program.function.gradient.loss.split_report.is_exact
    # Apart from the payloads, the workers exchange only each layer's counts and probabilities.
    sent = collectives(trainer.lower().compile(), trainer.mesh)
    others = [x for x in sent if set(x.dtypes) != {"u8"}]
    assert 0 < sum(bytes_per_axis(others).values()) < X[0].nbytes


def test_a_large_batch_gets_micro_batches_and_needs_the_memory_of_one():
    x = jax.ShapeDtypeStruct((256, 32, WIDTH), "float32")
    trainer = make(x=x, mesh={"data": 1}, memory=20e6)
    assert peak_bytes(trainer.lower().compile()) <= 20e6
    assert plan_of(trainer).has_chosen_micro_batches


def test_a_custom_step():
    model = create()
    loss = jdml.jit(make_step(jdml.value_and_grad), mesh={"data": 2}, accumulate=4)(model, X)
    assert_is_plain(model, loss)


def test_a_pipeline_has_the_balancing_loss_of_the_whole_batch():
    trainer = make(mesh={"stage": 2, "data": 2})
    loss = trainer.step(X)["loss"]
    assert_is_plain(trainer.model, loss)
    assert "second forward pass" in str(trainer.explain())
