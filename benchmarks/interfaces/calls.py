"""Calls of compiled steps. Most models are tiny, so that the time is that of the host's code."""

import functools
from collections.abc import Callable
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import nnx

import jdml
from benchmarks.interfaces.comparison import (
    NUM_DEVICES,
    QUIET,
    Comparison,
    Pair,
    make_mesh,
    repeated,
)
from benchmarks.sampling.programs import Llama
from benchmarks.step_time import custom_step
from benchmarks.step_time.step import overhead_steps
from jdml.models import Transformer, TransformerConfig, generate
from jdml.sharding import no_mesh

Batch = dict[str, np.ndarray]
NUM_BATCHES = 20
NUM_TOKENS = 32


def make_columns(num_columns: int) -> Batch:
    random = np.random.default_rng(0)
    return {f"column{n}": random.random(256, np.float32) for n in range(num_columns)}


def predict_columns(weights: jax.Array, batch: Batch) -> jax.Array:
    return jnp.stack(list(batch.values()), 1) @ weights


def loss_of_columns(weights: jax.Array, batch: Batch) -> jax.Array:
    return jnp.mean(predict_columns(weights, batch) ** 2)


def make_descent(grad: Callable[..., Any]) -> Callable[[jax.Array, Batch], jax.Array]:
    return lambda weights, batch: weights - 1e-3 * grad(loss_of_columns)(weights, batch)


def make_column_trainer(batch: Batch, mesh: jax.sharding.Mesh, **options: Any) -> jdml.Trainer:
    weights = np.ones(len(batch), np.float32)
    sgd = optax.sgd(1e-3)
    return jdml.Trainer(weights, loss_of_columns, sgd, batch, mesh=mesh, console=QUIET, **options)


def step_on_columns(num_devices: int, num_columns: int, folder: Path) -> Pair:
    mesh = make_mesh("data", num_devices)
    replicated, sharded = (jax.NamedSharding(mesh, spec) for spec in (jax.P(), jax.P("data")))
    weights = jnp.ones(num_columns, device=replicated)
    batch = make_columns(num_columns)
    ours = jdml.jit(make_descent(jdml.grad), mesh, console=QUIET)
    peer = jax.jit(make_descent(jax.grad), in_shardings=(replicated, sharded))
    return Pair(repeated(lambda: ours(weights, batch)), repeated(lambda: peer(weights, batch)))


def evaluate(num_columns: int, folder: Path) -> Pair:
    batches = [make_columns(num_columns)] * NUM_BATCHES
    trainer = make_column_trainer(batches[0], make_mesh("data", 1))
    plain = functools.partial(jax.jit(loss_of_columns), jnp.ones(num_columns))
    return Pair(
        lambda: trainer.evaluate(batches),
        lambda: np.mean([float(plain(batch)) for batch in batches]),
    )


def predict(num_columns: int, folder: Path) -> Pair:
    batches = [make_columns(num_columns)] * NUM_BATCHES
    trainer = make_column_trainer(batches[0], make_mesh("data", 1))
    plain = functools.partial(jax.jit(predict_columns), jnp.ones(num_columns))
    return Pair(
        lambda: trainer.predict(batches, predict_columns),
        lambda: np.concatenate([plain(batch) for batch in batches]),
    )


def train_step(
    make_calls: Callable[..., custom_step.Calls], ours: str, peer: str, depth: int, folder: Path
) -> Pair:
    """Two of the steps of ``benchmarks.custom_step``."""
    mesh = make_mesh("data", 1)
    x = jnp.ones((16, custom_step.TINY_WIDTH), device=jax.NamedSharding(mesh, jax.P("data")))
    calls = make_calls(depth, x, mesh)
    return Pair(repeated(calls[ours]), repeated(calls[peer]))


def make_step(num_arrays: int, folder: Path) -> Pair:
    steps = overhead_steps(num_arrays)
    return Pair(repeated(steps["make_step"]), repeated(steps["jax.jit on a dict"]))


def evaluation_step(depth: int, folder: Path) -> Pair:
    model = custom_step.create_model(depth, custom_step.TINY_WIDTH)
    x = np.ones((16, custom_step.TINY_WIDTH), np.float32)
    graphdef, state = nnx.split(model)
    ours = jdml.jit(custom_step.nnx_loss, make_mesh("data", 1), console=QUIET)
    peer = jax.jit(lambda state, x: custom_step.nnx_loss(nnx.merge(graphdef, state), x))
    return Pair(repeated(lambda: ours(model, x)), repeated(lambda: peer(state, x)))


def evaluate_model(depth: int, folder: Path) -> Pair:
    model = custom_step.create_model(depth, custom_step.TINY_WIDTH)
    batches = [np.ones((16, custom_step.TINY_WIDTH), np.float32)] * NUM_BATCHES
    graphdef, state = nnx.split(model)
    peer = jax.jit(lambda state, x: custom_step.nnx_loss(nnx.merge(graphdef, state), x))
    mesh = make_mesh("data", 1)
    sgd = optax.sgd(1e-3)
    trainer = jdml.Trainer(model, custom_step.nnx_loss, sgd, batches[0], mesh=mesh, console=QUIET)
    return Pair(
        lambda: trainer.evaluate(batches),
        lambda: np.mean([float(peer(state, batch)) for batch in batches]),
    )


def make_llama(width: int) -> tuple[Llama, Any]:
    model = Llama(2, width, 4 * width, 4, 2, width // 4, 256, "float32")
    return model, jax.tree.map(lambda x: jnp.full(x.shape, 0.01, x.dtype), model.shapes())


def sampler(width: int, folder: Path) -> Pair:
    model, weights = make_llama(width)
    prompts = np.ones((4, 8), np.int32)

    def sample(weights: Any, prompts: jax.Array) -> jax.Array:
        return model.generate(weights, prompts, NUM_TOKENS)

    ours = jdml.jit(sample, make_mesh("data", 1), console=QUIET)
    peer = jax.jit(sample)
    return Pair(lambda: ours(weights, prompts), lambda: peer(weights, prompts))


def step_per_token(width: int, folder: Path) -> Pair:
    model, weights = make_llama(width)

    def decode(step: Callable[..., Any]) -> jax.Array:
        tokens = jnp.ones((4, 1), jnp.int32)
        cache = model.empty_cache(len(tokens), NUM_TOKENS)
        for position in np.arange(NUM_TOKENS, dtype=np.int32):
            tokens, cache = step(weights, tokens, cache, position)
        return tokens

    ours = jdml.jit(model.next_token, make_mesh("data", 1), donate_argnums=2, console=QUIET)
    peer = jax.jit(model.next_token, donate_argnums=2)
    return Pair(lambda: decode(ours), lambda: decode(peer))


def generate_tokens(width: int, folder: Path) -> Pair:
    config = TransformerConfig(embed_dim=width, head_dim=width // 4, mlp_dim=4 * width)
    with no_mesh():
        model = Transformer(config, rngs=nnx.Rngs(0))
    num_weights = sum(x.size for x in jax.tree.leaves(nnx.state(model, nnx.Param)))
    matrix = np.ones((num_weights // width, width), np.float32)
    vector = np.ones(width, np.float32)

    def ours() -> jax.Array:
        with no_mesh():
            return generate(model, jnp.ones((1, 1), jnp.int32), NUM_TOKENS, temperature=0)

    return Pair(ours, repeated(lambda: matrix @ vector, NUM_TOKENS))


_SPLIT = "jax.jit on nnx.split"
_linen = functools.partial(train_step, custom_step.linen_calls, "jdml.jit", "jax.jit")
_nnx = functools.partial(train_step, custom_step.nnx_calls, "jdml.jit", _SPLIT)
_trainer = functools.partial(train_step, custom_step.nnx_calls, "Trainer.step", _SPLIT)
_one_device = functools.partial(step_on_columns, 1)
_all_devices = functools.partial(step_on_columns, NUM_DEVICES)

COMPARISONS = [
    Comparison("jit/linen", "`jax.jit`", _linen, (2, 25), "layers"),
    Comparison("jit/nnx", "`jax.jit` on `nnx.split`", _nnx, (2, 25), "layers"),
    Comparison("jit/evaluation", "`jax.jit` on `nnx.split`", evaluation_step, (2, 25), "layers"),
    Comparison("jit/batch", "`jax.jit`", _one_device, (2, 40), "arrays per batch"),
    Comparison("jit/batch-4-devices", "`jax.jit`", _all_devices, (2, 40), "arrays per batch"),
    Comparison("jit/sampler", "`jax.jit`", sampler, (32, 256), "wide"),
    Comparison("jit/step-per-token", "`jax.jit`", step_per_token, (32, 256), "wide"),
    Comparison("trainer/step", "`jax.jit` on `nnx.split`", _trainer, (2, 25), "layers"),
    Comparison("trainer/evaluate", "`jax.jit`", evaluate, (2, 40), "arrays per batch"),
    Comparison(
        "trainer/evaluate-nnx", "`jax.jit` on `nnx.split`", evaluate_model, (2, 100), "layers"
    ),
    Comparison("trainer/predict", "`jax.jit`", predict, (2, 40), "arrays per batch"),
    Comparison("make_step", "`jax.jit`", make_step, (4, 50), "arrays"),
    Comparison("generate", "NumPy's matmuls alone", generate_tokens, (64, 256), "wide"),
]
