"""Two processes that are one worker each; ``test_processes.py`` starts it."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import nnx
from rich.console import Console

import jdml
from jdml.aggregate import mean_gradients
from jdml.communicate.codecs import int8
from jdml.sharding import bytes_per_axis, collectives, to_host

ME = jdml.initialize().process_id
WIDTH, SGD = 256, optax.sgd(0.1)

# The rows of the two workers differ in their mean, and in how many of them count.
INPUTS = np.random.default_rng(0).normal(np.arange(16)[:, None] / 8, size=(16, WIDTH))
BATCH = {"x": INPUTS.astype(np.float32), "mask": np.arange(16) < 10}
OWN_ROWS = {name: x[8 * ME : 8 * ME + 8] for name, x in BATCH.items()}


def create():
    rngs = nnx.Rngs(0)
    first, last = (nnx.Linear(WIDTH, WIDTH, rngs=rngs) for _ in range(2))
    return nnx.Sequential(first, nnx.BatchNorm(WIDTH, momentum=0.5, rngs=rngs), jnp.tanh, last)


def loss_fn(model, batch):
    return jnp.mean((model(batch["x"]) - batch["x"]) ** 2, where=batch["mask"][:, None])


@nnx.jit
def plain_step(model, optimizer):
    loss, gradients = nnx.value_and_grad(loss_fn)(model, BATCH)
    optimizer.update(model, gradients)
    return loss


def flat(model, kind):
    return np.concatenate([x.ravel() for x in jax.tree.leaves(to_host(nnx.state(model, kind)))])


plain = create()
before = flat(plain, nnx.Param)
loss = plain_step(plain, nnx.Optimizer(plain, SGD, wrt=nnx.Param))
after = flat(plain, nnx.Param)

# Without a codec, sums have another order. int8 rounds twice to 1/254 of a block's largest value.
for codec, bound, share in [(None, 1e-4, 1.0), (int8(), 0.02, 0.25)]:
    tx = optax.chain(mean_gradients("data", codec), SGD)
    options = {"mesh": {"data": 2}, "console": Console(quiet=True)}
    trainer = jdml.Trainer(create, loss_fn, tx, OWN_ROWS, **options)
    np.testing.assert_allclose(trainer.step(OWN_ROWS)["loss"], loss, rtol=1e-5)
    statistics = [flat(model, nnx.BatchStat) for model in (trainer.model, plain)]
    np.testing.assert_allclose(*statistics, atol=1e-5)
    error = np.linalg.norm(flat(trainer.model, nnx.Param) - after) / np.linalg.norm(after - before)
    assert error < bound, error
    # BatchNorm's sums and the scales of the blocks come on top.
    sent = bytes_per_axis(collectives(trainer.lower().compile(), trainer.mesh))["data",]
    assert share <= sent / before.nbytes < share + 0.03, sent / before.nbytes
print("passed")
