"""Generation with a cache equals the forward pass without one."""

import dataclasses
import sys

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

from jdml.models import generate
from jdml.models.adapters import add_lora
from jdml.models.transformer import stream, unstacked
from jdml.models.transformer.generation import _generate, _with_narrow_kernels
from jdml.plan import Layout
from jdml.plan.decoder.sharding import abstract_model
from jdml.sharding import make_mesh
from tests.models.decoding import (
    IN_PLACE,
    cache_writes,
    dtypes_of_stacked_kernels,
    lower_generation,
)
from tests.models.tiny import TINY
from tests.support.marks import slow
from tests.support.random_weights import normal

pytestmark = pytest.mark.usefixtures("one_device")


@pytest.mark.slow
@pytest.mark.parametrize("changes", [{}, {"tie_embeddings": True}], ids=str)
def test_greedy_equals_the_forward_pass_without_a_cache(make, tokens, changes):
    model = make(**changes)
    prompt = tokens[:, :5]
    # The zeros after the text have no effect because of causality.
    text = np.pad(prompt, ((0, 0), (0, 6)))
    forward = jax.jit(lambda text: model(text))
    for at in range(5, 11):
        text[:, at] = np.asarray(forward(text))[:, at - 1].argmax(axis=-1)
    np.testing.assert_array_equal(generate(model, prompt, 6, temperature=0), text[:, 5:])


@pytest.mark.slow
def test_large_layers_are_read_in_place_on_a_cpu(make, tokens, monkeypatch):
    model, prompt = make(tie_embeddings=True), tokens[:1, :5]
    nnx.update(model, jax.tree.map(jnp.copy, nnx.state(model)))  # other tests share these arrays
    assert unstacked.unstack(model) is None
    expected = generate(model, prompt, 6, jax.random.key(0))
    monkeypatch.setattr(unstacked, "_MIN_LAYER_BYTES", 0)
    state, views = nnx.state(model), unstacked.unstack(model)
    whole, layers = max(
        (pair for pair in zip(jax.tree.leaves(state), views, strict=True) if pair[1]),
        key=lambda pair: pair[0].size,
    )
    assert np.shares_memory(np.asarray(whole), np.asarray(layers[1]))

    def step(state, views):
        with unstacked.reading(state, views):
            return nnx.merge(nnx.graphdef(model), state).decode(prompt, model.init_cache(1, 8))

    # The step takes the stacked array as an argument, and never reads it.
    program = jax.make_jaxpr(step)(state, views).jaxpr
    assert all(x.aval.shape != whole.shape for eqn in program.eqns for x in eqn.invars)
    found = np.stack(list(stream(model, prompt, 6, jax.random.key(0))), axis=1)
    np.testing.assert_array_equal(found, expected)
    # Training may go on with the parameters, and donate them, without changing a view.
    before = np.array(layers[1])
    jax.jit(lambda x: x + 1, donate_argnums=0)(whole).block_until_ready()
    np.testing.assert_array_equal(layers[1], before)


@pytest.mark.slow
def test_decode_in_parts_gives_the_logits_of_the_whole(make, forward, tokens):
    model = make()

    @jax.jit
    def in_parts(tokens):
        _, cache = model.decode(tokens[:, :5], model.init_cache(4, 12))
        _, cache = model.decode(tokens[:, 5:6], cache)
        last, cache = model.decode(tokens[:, 6:], cache)
        return last, model.decode(tokens[:, :1], cache)[0]

    last, overflown = in_parts(tokens)
    np.testing.assert_allclose(last, forward(model, tokens)[:, -1], rtol=1e-4, atol=1e-5)
    # a cache that is too small gives NaN instead of wrong logits
    assert bool(jnp.isnan(overflown).all())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("seq", "changes"),
    [
        (12, {"window": 3, "window_layers": (True, False), "attention_softcap": 2.0}),
        (130, {"positions": "learned", "attention": "ring", "seq_order": "zigzag"}),  # in strips
        (12, {"dtype": "bfloat16"}),
        (1030, {"unroll": True}),  # in blocks
    ],
)
def test_prefill_equals_decode_into_an_empty_cache(seq, changes):
    config = dataclasses.replace(TINY, max_seq_len=seq + 1, flatten_tokens=False, **changes)
    graphdef, params = abstract_model(config)
    params = jax.tree.map(lambda x: 0.3 * normal(x.size, x.shape), params)
    ids, first = np.arange(2 * seq).reshape(2, seq) % 23, jnp.array([0, 5])

    @jax.jit
    def both(params):
        model = nnx.merge(graphdef, params)
        plain = model.decode(ids, model.init_cache(2, seq + 1)._replace(first=first))
        results = (plain, model.prefill(ids, seq + 1, first))
        return [(logits, model.decode(ids[:, :1], cache)[0]) for logits, cache in results]

    # Logits are of order 1; bfloat16 rounds to 2^-8, a few times in each layer.
    atol = 3e-2 if "dtype" in changes else 1e-5
    np.testing.assert_allclose(*both(params), rtol=1e-4, atol=atol)


@pytest.mark.parametrize("dtype", ["bfloat16", slow("float32")])
def test_a_token_copies_no_cache_and_the_prompt_stores_no_scores(dtype):
    config = dataclasses.replace(TINY, max_seq_len=4096, dtype=dtype)
    mesh = make_mesh(Layout().sizes, devices=jax.devices()[:1])
    compiled = lower_generation(config, Layout(), mesh, (2, 2048), 9).compile()
    assert cache_writes(compiled, config.num_layers, 2057) == IN_PLACE
    assert compiled.memory_analysis().temp_size_in_bytes < 4 * 2048**2  # the scores of one head


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "targets"),
    [
        ({"tie_embeddings": True}, "mlp"),
        ({"num_experts": 4}, "head"),
        ({"matmul": "fp8_emulated"}, "head"),
    ],
)
def test_kernels_converted_once_give_the_same_logits(
    make, forward, tokens, changes, targets, monkeypatch
):
    monkeypatch.setattr(sys.modules[generate.__module__], "platform", lambda: "gpu")
    model = add_lora(make(dtype="bfloat16", **changes), targets=targets)
    for path, weight in nnx.to_flat_state(nnx.state(model)):
        if path[-2:] == ("lora", "b"):
            weight[...] = normal(0, weight.shape)
    narrow = _with_narrow_kernels(model)
    assert {x.dtype for x in jax.tree.leaves(nnx.state(model))} == {jnp.dtype("float32")}
    assert narrow.embed.embedding.dtype == jnp.bfloat16
    np.testing.assert_array_equal(forward(narrow, tokens), forward(model, tokens))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("dtype", "frozen", "stacked"), [("float32", "bfloat16", {"bf16"}), ("bfloat16", "int8", set())]
)
def test_frozen_kernels_are_widened_for_one_layer_at_a_time(dtype, frozen, stacked):
    config = dataclasses.replace(TINY, dtype=dtype, num_layers=3)
    mesh = make_mesh(Layout().sizes, devices=jax.devices()[:1])
    compiled = lower_generation(config, Layout(), mesh, (1, 4), 5, frozen).compile()
    assert dtypes_of_stacked_kernels(compiled, config) == stacked


@pytest.mark.slow
def test_compiles_once_for_all_temperatures_and_prompts(make, tokens):
    model, key = make(), jax.random.key(0)
    before = _generate._cache_size()
    generate(model, tokens[:, :4], 3, key, temperature=0.7)
    generate(model, tokens[:, 4:8], 3, key, temperature=1.3)
    model.norm.scale[...] = 2 * model.norm.scale[...]
    generate(model, tokens[:, 4:8], 3, key)
    assert _generate._cache_size() == before + 1


@pytest.mark.slow
def test_sampling_keeps_to_the_likeliest_and_follows_its_key(make, forward, tokens):
    model, prompt = make(), tokens[:1, :6]
    many = jnp.repeat(prompt, 64, axis=0)
    drawn = generate(model, many, 1, jax.random.key(3), temperature=5.0, top_k=3)
    allowed = set(np.argsort(np.asarray(forward(model, prompt)[0, -1]))[-3:].tolist())
    assert set(np.asarray(drawn).ravel().tolist()) == allowed
    one = generate(model, many, 4, jax.random.key(3), top_k=1)
    np.testing.assert_array_equal(one, generate(model, many, 4, temperature=0))
    np.testing.assert_array_equal(
        drawn, generate(model, many, 1, jax.random.key(3), temperature=5.0, top_k=3)
    )


@pytest.mark.slow
def test_sampled_frequencies_are_the_models_probabilities(make, forward, tokens):
    model, prompt = make(), tokens[:1, :6]
    drawn = generate(model, jnp.repeat(prompt, 4000, axis=0), 1, jax.random.key(4), temperature=2.0)
    frequency = np.bincount(np.asarray(drawn).ravel(), minlength=24) / 4000
    wanted = jax.nn.softmax(forward(model, prompt)[0, -1] / 2.0)
    # Four standard deviations of the largest frequency.
    assert np.abs(frequency - wanted).max() < 4 * np.sqrt(0.25 / 4000)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"num_tokens": 60}, "max_seq_len"),
        ({"num_tokens": 0}, "num_tokens"),
        ({"temperature": -1.0}, "temperature"),
        ({"temperature": float("nan")}, "temperature"),
        ({"top_k": 25}, "top_k"),
        ({"key": None}, "key"),
        ({"prompt": np.zeros((1, 0), np.int32)}, "prompt"),
    ],
    ids=str,
)
def test_refuses(make, tokens, arguments, message):
    given = {"prompt": tokens, "num_tokens": 2, "key": jax.random.key(0)} | arguments
    with pytest.raises(ValueError, match=message):
        generate(make(), **given)
