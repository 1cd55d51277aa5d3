"""Attention over a sharded sequence, compiled for a TPU slice with libtpu, without a TPU."""

import functools
import importlib.util
from collections import Counter

import jax
import jax.numpy as jnp
import pytest
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

from jdml.kernels.attention.splash import splash_attention
from jdml.models import TransformerConfig
from jdml.models.attention import divided_attention
from jdml.plan import Layout
from jdml.sharding import Rules, collectives, make_mesh, use_rules
from tests.kernels.attention.passes import with_gradients
from tests.models.decoding import IN_PLACE, cache_writes, largest_float32_input, lower_generation

pytestmark = [
    pytest.mark.tpu_compile,
    pytest.mark.skipif(importlib.util.find_spec("libtpu") is None, reason="libtpu not installed"),
]

HEADS, KV_HEADS, SEQ, HEAD_DIM = 8, 4, 32_768, 128


def compile_both_passes(form, size):
    """Compiles both passes with one sequence for each row of ``size`` devices, in zig-zag order."""
    from jax.experimental import topologies

    devices = topologies.get_topology_desc(platform="tpu", topology_name="v5e:2x4").devices
    rows = len(devices) // size
    mesh = make_mesh({"data": rows, "seq": size}, devices=devices)
    by_position = NamedSharding(mesh, P("data", None, "seq"))
    args = [
        jax.ShapeDtypeStruct((rows, n, SEQ, HEAD_DIM), jnp.bfloat16, sharding=by_position)
        for n in (HEADS, KV_HEADS, KV_HEADS, HEADS)
    ]

    def run(*args):
        with use_rules(mesh, Rules(batch="data", heads=None, kv_heads=None, seq="seq")):
            attend = functools.partial(divided_attention, form=form, order="zigzag")
            return with_gradients(attend)(*args)

    return jax.jit(run).lower(*args).compile(), mesh


@pytest.mark.parametrize("form", ["ring", "ulysses", "gather"])
def test_memory_falls_and_bytes_are_those_stated(form):
    temporaries, whole = [], []
    for size in (1, 2, 4):
        compiled, mesh = compile_both_passes(form, size)
        memory = compiled.memory_analysis()
        temporaries.append(memory.temp_size_in_bytes)
        whole.append(memory.argument_size_in_bytes + memory.temp_size_in_bytes)
        found = collectives(compiled, mesh)
        assert all(c.axes == ("seq",) and not c.conditional for c in found)
        sent = Counter()
        for c in found:
            sent[c.kind] += c.count * c.sent_bytes
        pair = 2 * KV_HEADS * SEQ // size * HEAD_DIM * 2
        queries = HEADS * SEQ // size * HEAD_DIM * 2
        slopes = HEADS * SEQ // size * 4
        # Both passes send keys and values, and one sends their gradients, in float32 or bfloat16.
        stated = {
            "ring": {"collective-permute": (size - 1) * (2 * pair + 2 * pair)},
            "gather": {
                "all-gather": (size - 1) * 2 * pair,
                "reduce-scatter": (size - 1) * 2 * pair,
            },
            "ulysses": {"all-to-all": (size - 1) * (4 * queries + slopes + 3 * pair) // size},
        }
        assert sent == (stated[form] if size > 1 else {})
    assert temporaries[1] < 0.9 * temporaries[0]
    assert temporaries[2] < 0.9 * temporaries[1]
    assert whole[2] < 0.7 * whole[1] < 0.7**2 * whole[0]


@pytest.mark.parametrize("topology", ["v5e:2x4", "v5p:2x2x2", "v6e:2x4"])
def test_the_kernel_stores_no_scores(topology):
    """Both passes with a window, a softcap and segments; several chips share key heads."""
    from jax.experimental import topologies

    devices = topologies.get_topology_desc(platform="tpu", topology_name=topology).devices
    mesh = make_mesh({"data": 2, "model": 4}, devices=devices)
    seq = 8192

    def shape(heads, axis):
        placed = NamedSharding(mesh, P("data", axis))
        return jax.ShapeDtypeStruct((2, heads, seq, 64), jnp.bfloat16, sharding=placed)

    def run(segment_ids, *args):
        options = {"segment_ids": segment_ids, "window": 1024, "softcap": 30.0}
        with use_rules(mesh, Rules(batch="data", heads="model", kv_heads=None, seq=None)):
            return with_gradients(functools.partial(splash_attention, **options))(*args)

    segment_ids = jax.ShapeDtypeStruct((2, seq), jnp.int32, sharding=NamedSharding(mesh, P("data")))
    shapes = [shape(8, "model"), shape(2, None), shape(2, None), shape(8, "model")]
    compiled = jax.jit(run).lower(segment_ids, *shapes).compile()
    most = 24 if topology.startswith("v5p") else 8  # MiB; the scores of one head would take 256
    assert compiled.memory_analysis().temp_size_in_bytes < most * 2**20
    # The sum of the gradients of keys and values, which four chips use.
    assert {c.axes for c in collectives(compiled, mesh)} == {("model",)}


def test_generation_updates_the_cache_in_place_and_stores_no_scores():
    from jax.experimental import topologies

    devices = topologies.get_topology_desc(platform="tpu", topology_name="v5e:2x2").devices
    config = TransformerConfig(
        num_layers=3, embed_dim=256, num_heads=4, num_kv_heads=2, head_dim=128, mlp_dim=512,
        dtype="bfloat16", max_seq_len=8192,
    )  # fmt: skip
    layout = Layout(data=2, model=2)
    mesh = make_mesh(layout.sizes, devices=devices)
    compiled = lower_generation(config, layout, mesh, (4, 4000), 96, lengths=[9] * 4).compile()
    assert cache_writes(compiled, config.num_layers, 4096) == IN_PLACE
    assert largest_float32_input(compiled) <= config.num_layers * config.embed_dim  # the norms
    assert compiled.memory_analysis().temp_size_in_bytes < 4 * 4000**2  # the scores of one head
