"""Kinds of parameters by their names, and what weight decay and Muon make of them."""

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

from jdml.models import Transformer, TransformerConfig, add_lora
from jdml.train import decay_mask, muon_dimensions, parameter_kinds
from tests.support.named_leaves import named

SIZES = {"num_layers": 2, "embed_dim": 16, "mlp_dim": 24, "head_dim": 4, "vocab_size": 32}
GPT2 = {"norm": "layer", "positions": "learned", "bias": True, "mlp": "gelu"}
EXPERTS = {"num_experts": 3, "shared_experts": 1, "shared_gate": True, "query_key_norm": True}


def shapes_of(adapters=False, **changes):
    def make():
        model = Transformer(TransformerConfig(**SIZES, **changes), rngs=nnx.Rngs(0))
        return add_lora(model, 2) if adapters else model

    return nnx.to_pure_dict(nnx.state(nnx.eval_shape(make)))


def arranged(params):
    """As a pipeline with two stages lays them out."""
    like = lambda x: jax.ShapeDtypeStruct((1, 2, 1, *x.shape[1:]), x.dtype)  # noqa: E731
    return {**params, "layers": jax.tree.map(like, params["layers"])}


def test_norms_and_biases_do_not_decay_however_many_dims_they_have():
    params = shapes_of(**GPT2)
    assert params["layers"]["attention"]["query"]["bias"].ndim == 3
    mask = named(decay_mask(params))
    assert mask == {path: not path.endswith(("scale", "bias")) for path in mask}
    assert named(decay_mask(arranged(params))) == mask
    kinds = named(parameter_kinds(params))
    assert [kinds[path] for path in ("embed/embedding", "positions/table", "head/kernel")] == [
        "embedding",
        "embedding",
        "head",
    ]


def test_muon_gets_the_hidden_matrices_of_each_layer_and_expert():
    params = shapes_of(adapters=True, **EXPERTS)
    found = named(muon_dimensions(params))
    plain, into_heads, out_of_heads = ((-2,), (-1,)), ((-3,), (-2, -1)), ((-3, -2), (-1,))
    wanted = {
        "layers/attention/query/kernel": into_heads,
        "layers/attention/query/lora/a": plain,
        "layers/attention/query/lora/b": into_heads,
        "layers/attention/out/kernel": out_of_heads,
        "layers/attention/out/lora/a": out_of_heads,
        "layers/mlp/down": plain,
        "layers/mlp/shared/down/kernel": plain,
        "layers/attention/key_norm/scale": None,
        "layers/mlp/router": None,
        "layers/mlp/shared_gate": None,
        "embed/embedding": None,
        "head/kernel": None,
    }
    assert {path: found[path] for path in wanted} == wanted
    assert named(muon_dimensions(arranged(params))) == found


def test_the_layers_of_flax_are_known():
    class Model(nn.Module):
        @nn.compact
        def __call__(self, tokens):
            x = nn.Conv(4, (3,))(nn.Embed(5, 4)(tokens))
            x = nn.MultiHeadAttention(2, name="attention")(nn.LayerNorm()(x))
            return nn.Dense(5, name="head")(x * self.param("gain", nn.initializers.ones, (4,)))

    variables = jax.eval_shape(Model().init, jax.random.key(0), jnp.zeros((1, 3), jnp.int32))
    params = {"layers": [variables["params"]]}  # a list is not a stack
    kinds, dims = named(parameter_kinds(params)), named(muon_dimensions(params))
    wanted = {
        "Embed_0/embedding": ("embedding", None),
        "Conv_0/kernel": ("matrix", ((-3, -2), (-1,))),
        "LayerNorm_0/bias": ("norm", None),
        "attention/key/bias": ("bias", None),
        "attention/key/kernel": ("matrix", ((-3,), (-2, -1))),
        "gain": ("other", None),
        "head/kernel": ("head", None),
    }
    assert {x: (kinds[f"layers/0/{x}"], dims[f"layers/0/{x}"]) for x in wanted} == wanted


@pytest.mark.slow
@pytest.mark.parametrize("boxed", [False, True])
def test_muon_on_stacked_layers_is_muon_on_each_layers_matrix(boxed):
    model = Transformer(TransformerConfig(**SIZES), rngs=nnx.Rngs(0))
    params = nnx.state(model) if boxed else nnx.to_pure_dict(nnx.state(model))

    def updates(params, **options):
        tx = optax.contrib.muon(1.0, **options)
        return jax.device_get(jax.jit(lambda p: tx.update(p, tx.init(p), p)[0])(params))

    found = named(updates(params, muon_weight_dimension_numbers=muon_dimensions))
    for name, shape in {"query": (16, 16), "out": (16, 16), "key": (16, 8)}.items():
        path = f"layers/attention/{name}/kernel"
        alone = updates(named(params)[path][1].reshape(shape))
        np.testing.assert_allclose(found[path][1].reshape(shape), alone, atol=1e-4)
    # Adam's first update has the same size in every element.
    assert np.ptp(np.abs(found["norm/scale"])) < 1e-5
    assert np.median(np.abs(found["embed/embedding"])) == pytest.approx(
        abs(found["norm/scale"][0]), rel=1e-3
    )
