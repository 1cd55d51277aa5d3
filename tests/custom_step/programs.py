"""Single-device programs with their own training steps, and their comparison under ``jdml.jit``.

Each program takes the ``value_and_grad`` to use. The reference runs it with that of its framework.
"""

import itertools
from collections.abc import Callable
from typing import Any, NamedTuple

import equinox as eqx
import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import nnx
from flax.training.train_state import TrainState

import jdml
from jdml.sharding.paths import as_pytree, leaves_with_paths

WIDTH, BATCH = 256, 32  # FSDP shards a square kernel of this width
SGD = optax.sgd(0.05, momentum=0.9)  # Adam would hide a wrong factor


def normal(*shape, seed=0):
    return np.random.default_rng(seed).normal(size=shape).astype(np.float32)


def layers(*widths, seed=0):
    pairs = enumerate(itertools.pairwise(widths))
    return [jnp.asarray(normal(a, b, seed=seed + i) / a**0.5) for i, (a, b) in pairs]


def initializer(key, shape, dtype=None):
    """Draws with NumPy, because JAX's generators take seconds to compile."""
    return jnp.asarray(normal(*shape) / 16)


def mlp(weights, x):
    for w in weights[:-1]:
        x = jnp.tanh(x @ w)
    return x @ weights[-1]


def update(params, opt_state, grads, tx=SGD):
    updates, opt_state = tx.update(grads, opt_state, params)
    return optax.apply_updates(params, updates), opt_state


class Program(NamedTuple):
    """``step(*create(), *data)`` returns ``(*state, metrics)``."""

    create: Callable[[], tuple]
    step: Callable[..., tuple]
    data: tuple[Any, ...]


def regression(value_and_grad, tx=SGD):
    """Plain pytrees, with a masked mean."""

    def create():
        params = layers(WIDTH, WIDTH, 8)
        return params, tx.init(params)

    def loss_fn(params, batch):
        errors = jnp.mean((mlp(params, batch["x"]) - batch["y"]) ** 2, -1)
        return jnp.sum(errors * batch["mask"]) / batch["mask"].sum()

    def step(params, opt_state, batch):
        loss, grads = value_and_grad(loss_fn)(params, batch)
        return *update(params, opt_state, grads, tx), loss

    batch = {"x": normal(BATCH, WIDTH), "y": normal(BATCH, 8), "mask": np.arange(BATCH) % 3 > 0}
    return Program(create, step, (batch,))


class Decoder(nnx.Module):
    def __init__(self, rngs):
        self.embed = nnx.Embed(WIDTH, WIDTH, embedding_init=initializer, rngs=rngs)
        self.attention = nnx.MultiHeadAttention(
            4, WIDTH, kernel_init=initializer, decode=False, rngs=rngs
        )
        self.dropout = nnx.Dropout(0.1, rngs=rngs)

    def __call__(self, tokens):
        x = self.embed(tokens)
        x += self.dropout(self.attention(x, mask=nnx.make_causal_mask(tokens)))
        return self.embed.attend(x)


def nnx_decoder(value_and_grad, tx=SGD):
    """NNX objects that change in place: dropout's counter, the optimizer and a metric."""

    def create():
        model = Decoder(nnx.Rngs(0))
        return model, nnx.Optimizer(model, tx, wrt=nnx.Param), nnx.metrics.Accuracy()

    def loss_fn(model, tokens):
        logits = model(tokens[:, :-1])
        return optax.softmax_cross_entropy_with_integer_labels(logits, tokens[:, 1:]).mean(), logits

    def step(model, optimizer, accuracy, tokens):
        (loss, logits), grads = value_and_grad(loss_fn, has_aux=True)(model, tokens)
        optimizer.update(model, grads)
        accuracy.update(logits=logits, labels=tokens[:, 1:])
        return model, optimizer, accuracy, loss

    return Program(create, step, (np.arange(BATCH * 9, dtype=np.int32).reshape(BATCH, 9) % 251,))


class ConvNet(nn.Module):
    @nn.compact
    def __call__(self, x):
        x = nn.Conv(16, (3, 3), kernel_init=initializer)(x)
        x = nn.tanh(nn.BatchNorm(use_running_average=False)(x)).reshape(len(x), -1)
        return nn.Dense(WIDTH, kernel_init=initializer)(x)


def linen_convnet(value_and_grad, tx=SGD):
    """A TrainState, and batch statistics that the loss returns."""
    images = normal(BATCH, 4, 4, 3)

    def create():
        variables = ConvNet().init(jax.random.key(0), images)
        state = TrainState.create(apply_fn=ConvNet().apply, params=variables["params"], tx=tx)
        return state, variables["batch_stats"]

    def step(state, stats, images, labels):
        def loss_fn(params):
            variables = {"params": params, "batch_stats": stats}
            logits, new = state.apply_fn(variables, images, mutable="batch_stats")
            return optax.softmax_cross_entropy_with_integer_labels(logits, labels).mean(), new

        (loss, new), grads = value_and_grad(loss_fn, has_aux=True)(state.params)
        return state.apply_gradients(grads=grads), new["batch_stats"], loss

    return Program(create, step, (images, np.arange(BATCH) % 8))


def equinox_denoiser(value_and_grad, tx=SGD):
    """A model for one example under vmap, a key per example, and a table as long as the batch."""

    def create():
        model = eqx.nn.MLP(WIDTH, WIDTH, WIDTH, 1, jax.nn.tanh, key=jax.random.key(0))
        arrays, rest = eqx.partition(model, eqx.is_array)
        model = eqx.combine(jax.tree.map(lambda x: initializer(None, x.shape), arrays), rest)
        return model, tx.init(eqx.filter(model, eqx.is_array)), jax.random.PRNGKey(1)

    def step(model, opt_state, key, x, schedule):
        def error(model, x, key):
            noise, time = jax.random.normal(key, x.shape), jax.random.randint(key, (), 0, BATCH)
            return jnp.mean((model(x + schedule[time] * noise) - noise) ** 2)

        def loss_fn(model):
            return jax.vmap(lambda *xs: error(model, *xs))(x, jax.random.split(key, len(x))).mean()

        loss, grads = value_and_grad(loss_fn)(model)
        updates, opt_state = tx.update(grads, opt_state, eqx.filter(model, eqx.is_array))
        return eqx.apply_updates(model, updates), opt_state, jax.random.fold_in(key, 1), loss

    return Program(create, step, (normal(BATCH, WIDTH), np.linspace(0, 1, BATCH, dtype="f")))


def gan(value_and_grad, tx=SGD):
    """Two losses and optimizers and a moving average. The second loss draws all its examples."""

    def create():
        generator, critic = layers(16, WIDTH, WIDTH), layers(WIDTH, WIDTH, 1, seed=5)
        return (generator, tx.init(generator)), (critic, tx.init(critic)), generator

    def step(g, d, average, key, real):
        def generate(weights):
            return mlp(weights, jax.random.normal(key, (len(real), 16)))

        def critic_loss(weights, fake):
            return nn.softplus(mlp(weights, fake)).mean() + nn.softplus(-mlp(weights, real)).mean()

        d_loss, grads = value_and_grad(critic_loss)(d[0], generate(g[0]))
        d = update(*d, grads, tx)
        g_loss, grads = value_and_grad(lambda w: nn.softplus(-mlp(d[0], generate(w))).mean())(g[0])
        g = update(*g, grads, tx)
        return g, d, optax.incremental_update(g[0], average, 0.1), (d_loss, g_loss)

    return Program(create, step, (jax.random.key(0), normal(BATCH, WIDTH)))


def actor_critic(value_and_grad, tx=SGD):
    """An ensemble of two critics with a target, a loss without examples, and argnums."""
    ensemble = jax.vmap(mlp, (0, None))

    def create():
        critics = jax.tree.map(lambda w: jnp.stack([w, -w[::-1]]), layers(WIDTH, WIDTH, 1))
        params = critics, layers(WIDTH, WIDTH, seed=3)
        return params, tx.init(params), critics, jnp.ones(())

    def step(params, opt_state, target, alpha, obs, next_obs, reward):
        goal = reward + alpha * ensemble(target, next_obs).min(0)[:, 0]

        def loss_fn(obs, critics, actor):
            return jnp.mean((ensemble(critics, mlp(actor, obs))[..., 0] - goal) ** 2)

        loss, grads = value_and_grad(loss_fn, argnums=(1, 2))(obs, *params)
        params, opt_state = update(params, opt_state, grads, tx)
        alpha -= 0.01 * value_and_grad(lambda alpha: alpha**2 * loss)(alpha)[1]
        return params, opt_state, optax.incremental_update(params[0], target, 0.1), alpha, loss

    data = normal(BATCH, WIDTH), normal(BATCH, WIDTH, seed=1), normal(BATCH)
    return Program(create, step, data)


def shuffled_epoch(value_and_grad, tx=SGD):
    """Updates inside a scan over shuffled mini-batches, as in PPO."""
    single = regression(value_and_grad, tx)

    def step(params, opt_state, key, rollout):
        order = jax.random.permutation(key, len(rollout["x"]))
        batches = jax.tree.map(lambda x: x[order].reshape(2, -1, *x.shape[1:]), rollout)

        def iteration(state, batch):
            *state, loss = single.step(*state, batch)
            return state, loss

        state, losses = jax.lax.scan(iteration, [params, opt_state], batches)
        return *state, losses

    rollout = jax.tree.map(lambda x: np.concatenate([x, x[::-1]]), single.data[0])
    return Program(single.create, step, (jax.random.key(0), rollout))


def recurrent(value_and_grad, tx=SGD):
    """Time-major sequences, with a carry that has the batch dim and is kept between steps."""

    def create():
        params = layers(8, WIDTH, WIDTH, 8)
        return params, tx.init(params), jnp.zeros((BATCH, WIDTH))

    def step(params, opt_state, carry, frames):
        def loss_fn(w):
            def cell(h, x):
                h = jnp.tanh(x @ w[0] + h @ w[1])
                return h, h @ w[2]

            last, outputs = jax.lax.scan(cell, carry, frames)
            return jnp.mean((outputs - frames) ** 2), last

        (loss, carry), grads = value_and_grad(loss_fn, has_aux=True)(params)
        return *update(params, opt_state, grads, tx), carry, loss

    return Program(create, step, (normal(4, BATCH, 8),))


PROGRAMS = {
    x.__name__: x
    for x in (
        *(regression, nnx_decoder, linen_convnet, equinox_denoiser),
        *(gan, actor_critic, shuffled_epoch, recurrent),
    )
}
_FRAMEWORKS = {
    nnx_decoder: (nnx.jit, nnx.value_and_grad),
    equinox_denoiser: (eqx.filter_jit, eqx.filter_value_and_grad),
}


def run(step, state, data, num_steps=2):
    """Returns ``(*state, metrics)`` after some steps."""
    for _ in range(num_steps):
        *state, metrics = step(*state, *data)
    return *state, metrics


def run_on_one_device(make_program, num_steps=2, **options):
    jit, value_and_grad = _FRAMEWORKS.get(make_program, (jax.jit, jax.value_and_grad))
    program = make_program(value_and_grad, **options)
    return run(jit(program.step), jit(program.create)(), program.data, num_steps)


def run_with_jdml(make_program, tx=SGD, num_steps=2, **options):
    """Returns the step, and its results for a state from ``init``."""
    program = make_program(jdml.value_and_grad, tx)
    step = jdml.jit(program.step, **options)
    return step, run(step, step.init(program.create, *program.data), program.data, num_steps)


def arrays_of(results):
    """Returns path → array, with the data of keys in their place."""
    leaves = leaves_with_paths([as_pytree(x) for x in results])
    return {
        path: jax.random.key_data(x) if jnp.issubdtype(x.dtype, jax.dtypes.prng_key) else x
        for path, x in leaves
        if isinstance(x, jax.Array | np.ndarray)
    }


def assert_close(actual, expected, tolerance=1e-4):
    """Compares each array relative to its norm. The default covers another order of summation."""
    actual, expected = jax.device_get((arrays_of(actual), arrays_of(expected)))
    assert actual.keys() == expected.keys()
    for path, x in expected.items():
        assert actual[path].shape == x.shape, path
        # The constant is for gradients that are zero but for rounding, such as a key's bias.
        assert np.linalg.norm(actual[path] - x) <= tolerance * (np.linalg.norm(x) + 1e-2), path
