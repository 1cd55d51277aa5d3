"""Frozen weights in bfloat16, int8 and NF4: their values, and their use sharded and in a step."""

import dataclasses

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

from jdml.aggregate import mean_gradients
from jdml.models import (
    Transformer,
    TransformerConfig,
    add_lora,
    generate,
    load_adapters,
    load_pretrained,
    merge_lora,
    next_token_loss,
    save_adapters,
    save_pretrained,
)
from jdml.models.transformer.quantised import NF4
from jdml.sharding import check, collectives, make_mesh, no_mesh, presets, specs, use_rules
from jdml.train import all_but, make_step
from tests.models.random_adapters import randomised
from tests.support.random_weights import with_random_weights
from tests.support.sharded import assert_weights_split, assert_work_split

# Over two devices, blocks of 64 lie within the shards of embed, and across those of mlp.
CONFIG = TransformerConfig(
    vocab_size=24, num_layers=2, embed_dim=128, num_heads=4, num_kv_heads=2, head_dim=6, mlp_dim=150
)
RULES = presets.fsdp_tensor()
TOKENS = np.random.default_rng(0).integers(0, 24, (4, 9)).astype(np.int32)


def mesh_of(data=1, fsdp=1, model=1):
    sizes = {"data": data, "fsdp": fsdp, "model": model}
    return make_mesh(sizes, devices=jax.devices()[: data * fsdp * model])


def saved(folder, **changes):
    config = dataclasses.replace(CONFIG, **changes)
    model = nnx.merge(*with_random_weights(lambda: Transformer(config, rngs=nnx.Rngs(0)), 0.1))
    save_pretrained(model, folder, dtype="bfloat16")
    return folder


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return saved(tmp_path_factory.mktemp("base"))


def rounded(kernel, frozen_dtype, dim):
    """Each element as the nearest level, times the largest magnitude in its block of 64."""
    levels = NF4 if frozen_dtype == "nf4" else np.arange(-127, 128) / 127
    out = np.moveaxis(np.array(kernel, np.float64), dim, -1)
    for start in range(0, out.shape[-1], 64):
        block = out[..., start : start + 64]
        scale = np.abs(block).max(axis=-1, keepdims=True)
        block[...] = scale * levels[np.abs((block / scale)[..., None] - levels).argmin(axis=-1)]
    return np.moveaxis(out, -1, dim)


def test_the_levels_are_those_of_the_paper():
    """Its appendix E lists them."""
    wanted = [-1.0, -0.6961928, -0.0910500, 0.0, 0.0795803, 0.7229568, 1.0]
    np.testing.assert_allclose(NF4[[0, 1, 6, 7, 8, 14, 15]], wanted, atol=1e-6)


@pytest.mark.quick("nf4")
@pytest.mark.parametrize(
    ("frozen_dtype", "size"), [("int8", 1.0625), ("nf4", 0.5625)], ids=["int8", "nf4"]
)
def test_kernels_are_rounded_in_blocks_whatever_the_mesh(frozen_dtype, size, folder):
    exact = load_pretrained(folder, mesh_of(), RULES).layers
    mesh = mesh_of(fsdp=2, model=2)
    model = load_pretrained(folder, mesh, RULES, frozen_dtype=frozen_dtype)
    check(nnx.state(model), specs(model, mesh, RULES), mesh)
    for layer, name, dim in (("mlp", "up", 1), ("mlp", "down", 1), ("attention", "out", 2)):
        original, kernel = (getattr(getattr(x, layer), name).kernel for x in (exact, model.layers))
        error = np.abs(np.asarray(kernel[...]) - rounded(original[...], frozen_dtype, dim))
        # An element halfway between two levels may go to either.
        halfway = np.abs(np.abs(np.asarray(kernel[...]) - np.asarray(original[...])) - error / 2)
        assert ((error < 1e-6) | (halfway < 1e-6)).all()
    up = model.layers.mlp.up.kernel
    held = sum(x.get_value().addressable_shards[0].data.nbytes for x in (up.codes, up.scales))
    assert held == size * np.prod(up.shape) / 4
    assert model.embed.embedding.dtype == model.head.kernel.dtype == jnp.bfloat16


def trained(model, mesh, **options):
    """The losses of two steps, the model after them, and the compiled step."""
    graphdef, params = nnx.split(randomised(add_lora(model, 2, targets=".")))

    def loss(params, batch, key):
        model = nnx.merge(graphdef, params)
        return next_token_loss(model, batch[:, :-1], batch[:, 1:], chunk_size=4), {}

    tx = optax.chain(mean_gradients("data"), optax.sgd(0.01))
    options = {"frozen": all_but("/lora/"), **options}
    init, step = make_step(loss, tx, mesh, rules=RULES, batch_axes=("fsdp",), **options)
    state, losses = init(params, 0), []
    compiled = step.lower(state, TOKENS).compile()
    for _ in range(2):
        state, metrics = compiled(state, TOKENS, *step.extra_args)
        losses.append(float(metrics["loss"]))
    return losses, nnx.merge(graphdef, step.with_frozen(state.params)), compiled


@pytest.mark.slow
@pytest.mark.parametrize(
    ("frozen_dtype", "changes"),
    [
        ("bfloat16", {"tie_embeddings": True, "vocab_size": 4100}),
        ("nf4", {}),
    ],
)
def test_a_sharded_step_equals_one_device_with_the_same_values(frozen_dtype, changes, tmp_path):
    mesh = mesh_of(data=2, fsdp=2, model=2)
    narrow = load_pretrained(
        saved(tmp_path / "base", **changes), mesh, RULES, frozen_dtype=frozen_dtype
    )
    save_pretrained(narrow, tmp_path / "decoded")
    wide = load_pretrained(tmp_path / "decoded", mesh_of(), RULES)
    (got, narrow, compiled), (wanted, wide, _) = trained(narrow, mesh), trained(wide, mesh_of())
    np.testing.assert_allclose(got, wanted, rtol=1e-5)
    assert wanted[1] < wanted[0]
    assert_weights_split(narrow, mesh)
    assert_work_split(compiled, mesh)
    if frozen_dtype == "nf4":
        assert any("u8" in x.dtypes for x in collectives(compiled, mesh))  # FSDP gathers codes
        save_adapters(narrow, tmp_path / "adapters")
        base = load_pretrained(tmp_path / "base", mesh, RULES, frozen_dtype=frozen_dtype)
        again = load_adapters(base, tmp_path / "adapters")
        assert jax.tree.all(jax.tree.map(np.array_equal, nnx.state(again), nnx.state(narrow)))

    save_pretrained(narrow, tmp_path / "merged", merge_adapters=True)
    merged = load_pretrained(tmp_path / "merged", mesh_of(), RULES)
    for model, tolerance in ((merged, 1e-5), (merge_lora(narrow), 2**-8)):  # bfloat16 has 8 bits
        got, wanted = (x.layers.attention.out.kernel[...] for x in (model, merge_lora(wide)))
        np.testing.assert_allclose(np.asarray(got, np.float32), wanted, rtol=tolerance, atol=1e-5)


@pytest.mark.slow
def test_generates_what_the_same_values_in_float32_do(folder, tmp_path):
    mesh = mesh_of(fsdp=2, model=2)
    narrow = load_pretrained(folder, mesh, RULES, frozen_dtype="nf4")
    save_pretrained(narrow, tmp_path)
    with use_rules(mesh, RULES):
        got = generate(narrow, TOKENS, 6, temperature=0)
    with no_mesh():
        wanted = generate(load_pretrained(tmp_path, mesh_of(), RULES), TOKENS, 6, temperature=0)
    np.testing.assert_array_equal(got, wanted)


@pytest.mark.slow
@pytest.mark.parametrize("frozen_dtype", ["bfloat16", "nf4"])
def test_the_step_holds_no_converted_copy_of_all_layers(frozen_dtype, tmp_path):
    saved(tmp_path, num_layers=16, embed_dim=256, mlp_dim=1024)
    model = load_pretrained(tmp_path, mesh_of(), RULES, frozen_dtype=frozen_dtype, remat="none")
    graphdef, adapters, frozen = nnx.split(add_lora(model, 1), nnx.PathContains("lora"), ...)

    def loss(adapters, frozen):
        return next_token_loss(nnx.merge(graphdef, adapters, frozen), TOKENS[:1], TOKENS[:1])

    with no_mesh():
        compiled = jax.jit(jax.grad(loss)).lower(adapters, frozen).compile()
    assert compiled.memory_analysis().temp_size_in_bytes < 1.5 * model.config.num_params


@pytest.mark.slow
def test_quantised_kernels_are_not_trained(folder):
    model = load_pretrained(folder, mesh_of(), RULES, frozen_dtype="int8")
    with pytest.raises(ValueError, match=r"'nf4' cannot be trained.*frozen=all_but"):
        trained(model, mesh_of(), frozen=None)


def test_an_unknown_name_is_refused(folder):
    with pytest.raises(ValueError, match=r"frozen_dtype must be one of float32, .* got 'int4'"):
        load_pretrained(folder, mesh_of(), RULES, frozen_dtype="int4")
