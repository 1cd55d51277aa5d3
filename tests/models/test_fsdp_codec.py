"""The decoder under a codec for FSDP: bytes and memory of compiled steps, and the large tables.

``tests/one_device`` compares its results with those of one device.
"""

import dataclasses
import importlib.util
import math
import re

import jax
import numpy as np
import optax
import pytest
from flax import nnx

from jdml.communicate import codecs, compress_fsdp
from jdml.models import Transformer, TransformerConfig, next_token_loss
from jdml.sharding import leaves_with_paths, make_mesh, presets, shard, specs, use_rules
from jdml.train import make_step
from tests.recipes.steps import fsdp_step, sent_over_fsdp
from tests.support.random_weights import ternary, with_random_weights

pytestmark = pytest.mark.slow

SHAPE = TransformerConfig(
    vocab_size=512, num_layers=6, embed_dim=256, num_heads=4, head_dim=64, mlp_dim=512
)


def int8_bytes(shape, num_devices):
    """Layers are gathered twice and reduced once; the small tables are gathered once."""
    layers = shape.num_layers * shape.num_layer_params
    elements = 3 * layers + 2 * (shape.num_params - layers)
    return (num_devices - 1) / num_devices * elements * (1 + 4 / 256)


@pytest.mark.parametrize("remat", ["dots"])
def test_bytes_on_cpus(remat):
    shape = dataclasses.replace(SHAPE, remat=remat)
    lowered, mesh = fsdp_step(shape, "int8", jax.devices()[:4])
    compiled = lowered.compile()
    assert sent_over_fsdp(compiled, mesh) == pytest.approx(int8_bytes(shape, 4), rel=0.02)


def test_a_device_holds_one_layer_at_a_time():
    """Temporaries grow with the depth by a shard of each gradient and a few activations."""
    shapes = [dataclasses.replace(SHAPE, num_layers=n) for n in (6, 26)]
    steps = [fsdp_step(shape, "int8", jax.devices(), seq_len=4)[0].compile() for shape in shapes]
    stacked = re.findall(r"\[26,([\d,]+)\]", steps[1].as_text())
    largest = max(math.prod(map(int, dims.split(","))) for dims in stacked)
    assert largest == SHAPE.embed_dim * SHAPE.mlp_dim / 8  # a shard of the largest kernel
    # In float32 layers: a shard of the gradient is 0.125, and a gathered int8 copy would add 0.25.
    few, many = (step.memory_analysis().temp_size_in_bytes for step in steps)
    assert (many - few) / 20 < 0.3 * 4 * SHAPE.num_layer_params


@pytest.mark.tpu_compile
@pytest.mark.skipif(importlib.util.find_spec("libtpu") is None, reason="libtpu not installed")
def test_bytes_and_memory_on_tpus():
    from jax.experimental import topologies

    devices = topologies.get_topology_desc(platform="tpu", topology_name="v5e:2x2").devices
    # 1.1 billion parameters: in a small model a few buffers of the codec outweigh all others.
    sizes = {"embed_dim": 2048, "num_heads": 16, "head_dim": 128, "mlp_dim": 8192}
    shape = TransformerConfig(
        vocab_size=32000, num_layers=16, dtype="bfloat16", attention="full", **sizes
    )
    (exact, mesh), (int8, _) = (fsdp_step(shape, x, devices, 512) for x in ("none", "int8"))
    exact, int8 = exact.compile(), int8.compile()
    sent = [sent_over_fsdp(program, mesh) for program in (int8, exact)]
    held = [program.memory_analysis().temp_size_in_bytes for program in (int8, exact)]
    assert sent[0] < 0.55 * sent[1]
    assert held[0] <= held[1]


@pytest.mark.parametrize("tied", [False, True])
def test_a_large_vocabulary_travels_in_rows_and_pieces(tied):
    mesh = make_mesh({"data": 2, "fsdp": 2, "model": 2})
    sizes = {"num_layers": 1, "embed_dim": 32, "head_dim": 4, "mlp_dim": 256}
    shape = TransformerConfig(vocab_size=4100, tie_embeddings=tied, **sizes)
    graphdef, state = with_random_weights(lambda: Transformer(shape, rngs=nnx.Rngs(0)))
    exact = presets.fsdp_tensor()
    state = shard(ternary(state), mesh, specs(state, mesh, exact))
    tokens = np.random.default_rng(0).integers(0, shape.vocab_size, (8, 16), np.int32)

    def run(rules):
        def loss(state):
            with use_rules(mesh, rules):
                return next_token_loss(nnx.merge(graphdef, state), tokens, tokens, chunk_size=8)

        compiled = jax.jit(jax.value_and_grad(loss)).lower(state).compile()
        return *jax.device_get(compiled(state)), sent_over_fsdp(compiled, mesh)

    loss, gradient, sent = run(compress_fsdp(exact, codecs.int8()))
    wanted_loss, wanted, exactly = run(exact)
    assert loss == pytest.approx(wanted_loss, rel=1e-5)
    assert sent < 0.3 * exactly
    for (path, found), own in zip(
        leaves_with_paths(gradient), jax.tree.leaves(wanted), strict=True
    ):
        np.testing.assert_allclose(found, own, atol=1e-2 * np.abs(own).max(), err_msg=path)


def test_a_loss_that_ignores_the_codec_is_named():
    mesh = make_mesh({"data": 1, "fsdp": 2}, devices=jax.devices()[:2])
    init_state, step = make_step(
        lambda params, x, key: ((x @ params).mean(), {}),
        optax.sgd(0.1),
        mesh,
        specs=jax.P("fsdp"),
        rules=compress_fsdp(presets.fsdp(), codecs.int8()),
        batch_axes=("fsdp",),
    )
    ones = np.ones((4, 4), np.float32)
    with pytest.warns(UserWarning, match="Call each layer through jdml.sharding.call_gathered"):
        step.lower(init_state.abstract(ones), ones)
