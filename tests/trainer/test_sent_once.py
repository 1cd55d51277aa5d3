"""A gradient crosses the axis ``data`` once in a step, read from the compiled program."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from rich.console import Console

import jdml
from benchmarks.zoo import ZOO
from jdml.aggregate import mean_gradients
from jdml.communicate.codecs import int8
from jdml.sharding import collectives
from tests.support.marks import slow
from tests.support.plans import step_of

SGD = optax.sgd(1.0)
OPTIMIZERS = {
    "plain": SGD,
    "exact": optax.chain(mean_gradients("data"), SGD),
    "int8": optax.chain(mean_gradients("data", int8()), SGD),
}


def over_data(trainer):
    found = collectives(trainer.lower().compile(), trainer.mesh)
    return [x for x in found if "data" in x.axes]


def bytes_of(found):
    return sum(x.sent_bytes * x.count * x.share for x in found)


def loss_fn(weights, batch):
    """A tied table, a stack of layers, and a convolution that a scan applies three times."""
    x = weights["table"][batch]
    for kernel in weights["layers"]:
        x = x + jnp.tanh(x @ kernel)

    def smooth(x, _):
        numbers = ("NWC", "WIO", "NWC")
        y = jax.lax.conv_general_dilated(x, weights["filter"], (1,), "SAME", None, None, numbers)
        return jnp.tanh(y), None

    logits = jax.lax.scan(smooth, x, length=3)[0] @ weights["table"].T
    return optax.softmax_cross_entropy_with_integer_labels(logits, batch).mean(where=batch > 3)


LAYOUTS = {
    "whole": {"mesh": {"data": 2}},
    "micro-batches": {"mesh": {"data": 2}, "accumulate": 4},
    "fsdp": {"mesh": {"data": 2, "fsdp": 2}, "accumulate": 2},
    "fsdp's codec": {"mesh": {"data": 2, "fsdp": 2}, "accumulate": 2, "fsdp_codec": int8()},
    "stages": {"mesh": {"data": 2, "stage": 2}, "micro_batches": 4},
}


@pytest.mark.filterwarnings("ignore:pipeline. this model gains little")
@pytest.mark.parametrize(
    ("layout", "optimizer"),
    [
        *(slow(layout, "plain") for layout in LAYOUTS),
        slow("micro-batches", "exact"),
        slow("fsdp's codec", "exact"),
        slow("fsdp", "int8"),
        slow("stages", "int8"),
    ],
)
def test_a_gradient_crosses_data_once(layout, optimizer):
    generator = np.random.default_rng(0)

    def normal(*shape):
        return np.float32(generator.normal(size=shape) / 8)

    layers = [normal(64, 64) for _ in range(4)]
    weights = {"table": normal(32, 64), "layers": layers, "filter": normal(2, 64, 64)}
    batch, options = generator.integers(32, size=(32, 32), dtype=np.int32), dict(LAYOUTS[layout])
    if "fsdp" in options["mesh"]:  # such small weights would be replicated
        options |= {"specs": jax.tree.map(lambda x: jax.P(*[None] * (x.ndim - 1), "fsdp"), weights)}
    quiet = Console(quiet=True)
    trainer = jdml.Trainer(weights, loss_fn, OPTIMIZERS[optimizer], batch, console=quiet, **options)

    # Between two devices, an all-reduce sends each byte of a device's shard once.
    def flat(tree):
        return np.concatenate(jax.device_get(jax.tree.leaves(tree)), None)

    held = flat(weights).nbytes - flat(layers).nbytes * (layout == "stages") / 2
    shard = held / options["mesh"].get("fsdp", 1)
    assert bytes_of(over_data(trainer)) <= 1.1 * shard / (4 if optimizer == "int8" else 1)

    trainer.step(batch)
    expected = flat(jax.jit(jax.grad(loss_fn))(weights, batch))
    error = np.linalg.norm(flat(weights) - flat(trainer.model) - expected) / np.linalg.norm(
        expected
    )
    assert error < (0.05 if optimizer == "int8" or "fsdp_codec" in options else 1e-4)


@pytest.mark.slow
@pytest.mark.parametrize("name", ZOO)
def test_no_gradient_of_the_zoo_escapes_the_codec(name):
    model = ZOO[name]()
    trainer = jdml.Trainer(
        model.create,
        lambda weights, batch: model.loss_fn(weights, batch, None),
        OPTIMIZERS["int8"],
        model.batch,
        mesh={"data": 2},
        sample_dims=model.sample_dims,
        console=Console(quiet=True),
    )
    trainer.lower()
    assert step_of(trainer, model.batch).program.function.gradient.loss.exact_gradients == ()
