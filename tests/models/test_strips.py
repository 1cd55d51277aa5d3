"""Attention in strips equals attention with all scores, and computes fewer of them."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

from jdml.models import next_token_loss
from jdml.models.transformer.scores import attend, attend_below_diagonal
from jdml.sharding import collectives, make_mesh, presets, shard, specs, use_rules
from tests.support.marks import slow

SEQ = 100  # the second strip is shorter
SEGMENTS = np.array([[1] * 30 + [2] * 60 + [0] * 10, [1] * 64 + [2] * 36], np.int32)


def draw(seq=SEQ, dtype="float32"):
    draws = np.random.default_rng(0)
    return tuple(draws.normal(size=(2, heads, seq, 8)).astype(dtype) for heads in (6, 2, 2))


def all_scores(query, key, value, **options):
    return attend(query, jnp.repeat(key, 3, axis=1), jnp.repeat(value, 3, axis=1), **options)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "dtype", "tolerance"),
    [
        ({"window": 40, "softcap": 2.0, "segment_ids": SEGMENTS}, "float32", 1e-5),
        slow({}, "bfloat16", 4 * 2**-8),  # a few roundings
        slow({}, "float16", 4 * 2**-11),
    ],
)
def test_results_and_both_derivatives(options, dtype, tolerance):
    def run(form, arrays):
        def f(*arrays):
            return form(*arrays, **options)

        return jax.jvp(f, arrays, arrays), jax.vjp(f, *arrays)[1](arrays[0])

    arrays, run = draw(dtype=dtype), jax.jit(run, static_argnums=0)
    wanted = run(all_scores, tuple(x.astype("float32") for x in arrays))
    for a, b in zip(
        *map(jax.tree.leaves, (run(attend_below_diagonal, arrays), wanted)), strict=True
    ):
        assert a.dtype == dtype
        np.testing.assert_allclose(np.float32(a), b, atol=tolerance * np.abs(b).max())


def test_four_strips_have_five_eighths_of_the_scores():
    equations = jax.make_jaxpr(attend_below_diagonal)(*draw(512)).eqns
    scores = sum(e.outvars[0].aval.size for e in equations if e.primitive.name == "exp")
    assert scores == 2 * 6 * 512**2 * 5 // 8


@pytest.mark.slow
@pytest.mark.parametrize(("parts", "kv_heads"), [(2, "model"), (4, None)])
def test_heads_stay_sharded(make, parts, kv_heads):
    mesh = make_mesh({"data": -1, "model": parts})
    rules = presets.tensor().replace(kv_heads=kv_heads)
    tokens = np.zeros((4, 128), np.int32)

    def sent(attention):
        model = make(max_seq_len=128, attention=attention)
        graphdef, params = nnx.split(shard(model, mesh, specs(model, mesh, rules)))
        gradients = jax.jit(jax.grad(lambda p, x: next_token_loss(nnx.merge(graphdef, p), x, x)))
        with use_rules(mesh, rules):
            compiled = gradients.lower(nnx.to_pure_dict(params), tokens).compile()
        return sum(c.sent_bytes * c.count for c in collectives(compiled, mesh))

    assert sent("auto") <= sent("full")
