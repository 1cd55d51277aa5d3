"""A model without annotations gets splash attention."""

import functools
import re

import jax
import optax
import pytest
from flax import nnx
from rich.console import Console

import jdml
from jdml.aggregate import mean_gradients
from jdml.kernels.attention.visible import Band, Masks
from jdml.kernels.attention.whole import Pass, attend
from jdml.models.attention import dot_product_attention
from jdml.sharding import make_mesh
from tests.tpu.lowering import SPLASH, kernels

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("tpus", ["v5e"], indirect=True)]
# The padding of 1,025 positions to 1,152 is a segment of its own.
WITH_SEGMENTS = {re.sub("(fwd|dkv|dq)", r"\1_segmented", name): 1 for name in SPLASH}


@pytest.mark.parametrize("has_workers", [False, True])
def test_the_trainer_replaces_flaxs_attention(tpus, has_workers):
    def create():
        return nnx.MultiHeadAttention(4, 512, decode=False, dtype="bfloat16", rngs=nnx.Rngs(0))

    def loss_fn(layer, x):
        is_real = x[..., 0] != 0
        mask = nnx.make_attention_mask(is_real, is_real) if has_workers else None
        return (layer(x, mask=mask).astype("float32") ** 2).mean()

    optimizer = optax.chain(*[mean_gradients("data")] * has_workers, optax.sgd(0.1))
    batch = jax.ShapeDtypeStruct((16, 1025, 512), "bfloat16")
    mesh, quiet = make_mesh({"data": 2, "fsdp": 2, "model": 2}), Console(quiet=True)
    trainer = jdml.Trainer(create, loss_fn, optimizer, batch, mesh=mesh, console=quiet)
    assert kernels(trainer.lower()) == WITH_SEGMENTS


def test_a_window_under_plain_jit(tpus):
    attend = functools.partial(dot_product_attention, is_causal=True, local_window_size=200)
    x = jax.ShapeDtypeStruct((2, 1024, 4, 128), "bfloat16")
    assert kernels(jax.jit(jax.grad(lambda x: attend(x, x, x).sum())).lower(x)) == SPLASH


@pytest.mark.parametrize(("length", "has_bias"), [(1867, False), (32_768, False), (1867, True)])
def test_a_mask_array_a_soft_cap_and_narrow_values(tpus, length, has_bias):
    def loss(x, blocks):
        kernel = Pass(Band(), 0.1, None, softcap=50.0)
        bias = x[..., :1].mT if has_bias else None
        return attend(kernel, (x, x, x[..., :128]), Masks(blocks >= blocks.mT), bias=bias).sum()

    x = jax.ShapeDtypeStruct((2, 4, 1, length, 192), "bfloat16")
    blocks = jax.ShapeDtypeStruct((2, 1, 1, length, 1), "int32")
    assert kernels(jax.jit(jax.grad(loss)).lower(x, blocks)) == ({} if has_bias else SPLASH)


def test_a_second_derivative_lowers_beside_the_kernels(tpus):
    gradient = jax.grad(lambda x: dot_product_attention(x, x, x).sum())
    x = jax.ShapeDtypeStruct((2, 1024, 4, 128), "bfloat16")
    assert kernels(jax.jit(lambda x: jax.jvp(gradient, (x,), (x,))).lower(x)) == SPLASH


def test_plain_jit_on_several_tpus_needs_no_custom_partitioning(tpus):
    rows = jax.NamedSharding(make_mesh({"data": 8}), jax.P("data"))
    x = jax.ShapeDtypeStruct((8, 1024, 2, 128), "bfloat16", sharding=rows)
    lowered = jax.jit(jax.grad(lambda x: dot_product_attention(x, x, x).sum())).lower(x)
    assert "CustomSPMDPartitioning" not in lowered.as_text()
