"""Fused attention runs on each device's own samples and heads in every step, without rules."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from benchmarks.zoo import ZOO
from jdml.aggregate import mean_gradients
from jdml.kernels.attention import backends
from jdml.models.attention import dot_product_attention
from jdml.rewrite import explain_attention, fuse_attention
from jdml.sharding import infer_specs, jit_step, make_mesh, scan_layers, shard
from jdml.train import PoissonSample, Privacy, make_step
from tests.support.random_weights import normal

SAMPLES, LENGTH, WIDTH, HEADS, KV_HEADS, HEAD_DIM = 8, 9, 64, 8, 4, 32
SIZES = {"data": 2, "fsdp": 2, "model": 2}
SHAPES = {"query": HEADS, "key": KV_HEADS, "value": KV_HEADS, "out": HEADS}
PARAMS = {
    name: np.asarray(normal(seed, (WIDTH, heads * HEAD_DIM))) / 8
    for seed, (name, heads) in enumerate(SHAPES.items())
}
BATCH = np.asarray(normal(9, (SAMPLES, LENGTH, WIDTH)))


def loss_with(attend, params, x, key=None):
    names = ("query", "key", "value")
    arrays = [(x @ params[name]).reshape(*x.shape[:2], -1, HEAD_DIM) for name in names]
    lengths = 5 + (x[:, 0, 0] > 0).astype(jnp.int32)
    mixed = attend(*arrays, is_causal=True, key_value_seq_lengths=lengths)
    return jnp.mean((mixed.reshape(*x.shape[:2], -1) @ params["out"].T - x) ** 2), {}


ours, theirs = (
    functools.partial(loss_with, f) for f in (dot_product_attention, jax.nn.dot_product_attention)
)


@functools.cache
def after_one_step():
    gradients, _ = jax.jit(jax.grad(theirs, has_aux=True))(PARAMS, BATCH)
    return jax.tree.map(np.subtract, PARAMS, gradients)


@pytest.fixture
def shapes_on_a_device(monkeypatch):
    """The shapes of the queries for which attention is lowered."""
    shapes, loop_tile = set(), backends.loop_tile

    def recording(platform, arrays):
        shapes.add(arrays[0].shape)
        return loop_tile(platform, arrays)

    monkeypatch.setattr(backends, "loop_tile", recording)
    return shapes


def test_infer_specs_finds_the_heads():
    mesh = make_mesh(SIZES)
    specs = infer_specs(ours, PARAMS, BATCH, mesh)
    assert specs == infer_specs(theirs, PARAMS, BATCH, mesh)
    assert all("model" in jax.tree.leaves(spec[1]) for spec in specs.values())


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["vmap", "shard_map", "one program", "private", "jit_step"])
def test_a_step_splits_samples_and_heads(kind, shapes_on_a_device):
    mesh = make_mesh(SIZES)
    specs = infer_specs(ours, PARAMS, BATCH, mesh)
    if kind == "jit_step":

        def update(params, x):
            return jax.tree.map(jnp.subtract, params, jax.grad(ours, has_aux=True)(params, x)[0])

        got = jit_step(update, mesh)(shard(PARAMS, mesh, specs), BATCH)
    else:
        tx, options = optax.sgd(1.0), {"workers": None, "batch_axes": ("data", "fsdp")}
        batch = BATCH
        if kind != "one program":
            tx = optax.chain(mean_gradients("data"), tx)
            options = {"mapping": kind, "batch_axes": ("fsdp",)}
        if kind == "private":  # without noise or clipping; a vmap adds the dim of the samples
            options = {"privacy": Privacy(0.0, 1e6, SAMPLES), "batch_axes": ("fsdp",)}
            batch = PoissonSample(BATCH, np.ones(SAMPLES, bool))
        init, step = make_step(ours, tx, mesh, specs=specs, **options)
        got = step(init(PARAMS, 0), batch)[0].params
    assert shapes_on_a_device == {(SAMPLES // 4, KV_HEADS // 2, 2, LENGTH, HEAD_DIM)}
    # A few roundings of float32 weights below 1.
    jax.tree.map(functools.partial(np.testing.assert_allclose, atol=1e-6), got, after_one_step())


@pytest.mark.slow
@pytest.mark.parametrize("name", ["gpt_scan", "vit"])
def test_fusing_changes_no_spec_in_the_zoo(name):
    model, mesh = ZOO[name](), make_mesh(SIZES)
    arguments = (model.shapes, model.batch)
    assert explain_attention(model.loss_fn, *arguments, jax.random.key(0)).replaced
    plain = infer_specs(model.loss_fn, *arguments, mesh)
    assert infer_specs(fuse_attention(model.loss_fn), *arguments, mesh) == plain


@pytest.mark.slow
def test_fusing_keeps_the_gradients_in_the_zoo():
    model = ZOO["encoder_decoder"]()
    arguments = (model.create(), model.batch, jax.random.key(0))
    plain, fused = (
        np.concatenate(jax.tree.leaves(jax.jit(jax.grad(f, has_aux=True))(*arguments)[0]), None)
        for f in (model.loss_fn, fuse_attention(model.loss_fn))
    )
    assert np.linalg.norm(fused - plain) < 1e-5 * np.linalg.norm(plain)  # measured: 7e-7


@pytest.mark.slow
def test_in_backward_takes_fused_attention():
    def layer(x, weights, _):
        heads = (x @ weights).reshape(*x.shape[:2], 2, -1)
        return jax.nn.dot_product_attention(heads, heads, heads).reshape(x.shape), None

    def loss(layer, params, x, key):
        return jnp.mean(scan_layers(layer, x, params)[0] ** 2), {}

    def one_step(loss_fn):
        mesh, params = make_mesh({"data": 8}), PARAMS["key"].reshape(2, WIDTH, WIDTH)
        init, step = make_step(loss_fn, optax.sgd(1.0), mesh, in_backward=mean_gradients("data"))
        return step(init(params, 0), BATCH)[0].params

    plain = functools.partial(loss, layer)
    np.testing.assert_allclose(one_step(fuse_attention(plain)), one_step(plain), atol=1e-6)
