"""EC-DNN on a transformer that is divided over other axes: the same outputs, and the bytes."""

import importlib.util

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

from jdml.aggregate import distill_ensemble, ensemble
from jdml.models import Transformer, TransformerConfig
from jdml.sharding import (
    bytes_per_axis,
    collectives,
    init,
    make_mesh,
    no_mesh,
    presets,
    shardings,
    specs,
)
from jdml.train import make_step

TINY = TransformerConfig(
    vocab_size=24,
    num_layers=1,
    embed_dim=16,
    num_heads=2,
    num_kv_heads=2,
    head_dim=6,
    mlp_dim=20,
    dropout=0.1,
)
RULES = presets.fsdp_tensor()


def build(config, mesh, graphdef, **options):
    def of_labels(outputs, targets):
        return optax.softmax_cross_entropy_with_integer_labels(outputs, targets).mean()

    return distill_ensemble(
        lambda params, tokens, key: nnx.merge(graphdef, params)(tokens, key=key),
        of_labels,
        mesh,
        local_steps=1,
        distill_steps=1,
        of="probabilities",
        distill_loss_fn=lambda o, p: optax.softmax_cross_entropy(o, p).mean(),
        rules=RULES,
        **options,
    )


def batches():
    rng = np.random.default_rng(0)
    while True:
        tokens = rng.integers(0, TINY.vocab_size, (8, 13)).astype(np.int32)
        yield {"inputs": tokens[:, :-1], "targets": tokens[:, 1:]}


@pytest.mark.slow
def test_a_round():
    """``test_distill_ensemble.py`` has the route of the outputs on this mesh."""
    mesh = make_mesh({"data": 2, "fsdp": 2, "model": 2})
    model = init(lambda: Transformer(TINY, rngs=nnx.Rngs(0)), mesh, RULES)
    graphdef, params = nnx.split(model)
    distil = build(TINY, mesh, graphdef, route="parameters", share="own")
    start, step = make_step(
        distil.loss_fn, optax.adam(1e-2), mesh, rules=RULES, batch_axes=("fsdp",)
    )
    state, metrics = distil.round(step, start(nnx.to_pure_dict(params), 0), batches())
    assert np.isfinite(list(metrics.values())).all()

    batch = next(batches())
    told = np.asarray(distil.relabel(state.params, [batch]).ensemble)
    whole = jax.device_get(state.params)
    with no_mesh():
        forward = jax.jit(lambda params: nnx.merge(graphdef, params)(batch["inputs"]))
        said = [forward(jax.tree.map(lambda x, k=k: x[k], whole)) for k in range(2)]
    expected = np.asarray(ensemble(said, 0, "probabilities")).reshape(told.shape)
    np.testing.assert_allclose(told, expected, atol=1e-6)

    exchange = distil.exchange(state.params, batch)
    compiled = distil.asks.lower(state.params, [batch["inputs"]]).compile()
    assert bytes_per_axis(collectives(compiled, mesh))[("data",)] == exchange.sent


@pytest.mark.tpu_compile
@pytest.mark.skipif(importlib.util.find_spec("libtpu") is None, reason="libtpu not installed")
@pytest.mark.parametrize("route", ["outputs", "parameters"])
def test_compiles_for_tpu(route):
    """A vocabulary divided over ``model``, with two more axes; ``data`` has no other exchange."""
    from jax.experimental import topologies

    devices = topologies.get_topology_desc(platform="tpu", topology_name="v5e:4x4").devices
    mesh = make_mesh({"data": 2, "fsdp": 2, "model": 4}, devices=devices)
    config = TransformerConfig(
        vocab_size=4096, num_layers=2, embed_dim=512, num_heads=8, num_kv_heads=4, head_dim=64,
        mlp_dim=1024, dtype="bfloat16",
    )  # fmt: skip
    graphdef, params = nnx.split(nnx.eval_shape(lambda: Transformer(config, rngs=nnx.Rngs(0))))
    placed = shardings(specs(params, mesh, RULES), mesh)
    params = jax.tree.map(
        lambda x, s: jax.ShapeDtypeStruct(
            (2, *x.shape), x.dtype, sharding=NamedSharding(mesh, P("data", *s.spec))
        ),
        params,
        placed,
    )
    tokens = jax.ShapeDtypeStruct((8, 128), jnp.int32, sharding=NamedSharding(mesh, P("data")))
    distil = build(config, mesh, graphdef, route=route)
    compiled = distil.asks.lower(params, [tokens]).compile()
    found = [c for c in collectives(compiled, mesh) if c.axes and "data" in c.axes]
    assert all(c.axes == ("data",) for c in found)
    sent = sum(c.sent_bytes * c.count for c in found)
    exchange = distil.exchange(params, {"inputs": tokens, "targets": tokens})
    if route == "outputs":
        assert sent == exchange.sent
    else:  # XLA converts weights that are used in bf16 before it sends them
        assert 0.4 * exchange.sent < sent <= exchange.sent
