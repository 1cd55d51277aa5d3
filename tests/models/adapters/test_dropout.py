"""Dropout on the inputs of adapters: only with a key, and with a mask for each adapter."""

import json

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

from jdml.models import add_lora, load_adapters, load_pretrained, save_adapters
from jdml.models.transformer.layers import dropping, with_keys
from jdml.sharding import make_mesh, presets, use_rules
from tests.support.pretrained_folder import write_model


@pytest.mark.slow
def test_it_drops_inputs_of_adapters_alone(tmp_path):
    write_model(tmp_path / "base")
    mesh, rules = make_mesh({"data": 1}, devices=jax.devices()[:1]), presets.data_parallel()
    base = load_pretrained(tmp_path / "base", mesh, rules)
    graphdef, params = nnx.split(add_lora(base, 2, dropout=0.5))
    tokens = np.arange(8, dtype=np.int32)[None]

    @jax.jit
    def logits(params):
        model = nnx.merge(graphdef, params)
        return [model(tokens, key=key) for key in (None, jax.random.key(0), jax.random.key(1))]

    with use_rules(mesh, rules):
        plain, dropped, _ = logits(params)  # b is 0
        np.testing.assert_allclose(dropped, plain, atol=1e-6)
        plain, dropped, other = logits(jax.tree.map(lambda x: x + 0.1, params))
    assert min(jnp.abs(dropped - plain).max(), jnp.abs(dropped - other).max()) > 1e-4

    model = nnx.merge(graphdef, params)
    keyed = dropping(with_keys(model.layers, jax.random.key(0)))
    assert len({jax.random.key_data(x.key).tobytes() for x in keyed}) == len(keyed) == 7
    assert all(x.key is None for x in dropping(model))

    save_adapters(model, tmp_path / "adapters")
    about = json.loads((tmp_path / "adapters/adapter_config.json").read_text())
    assert about["lora_dropout"] == 0.5
    loaded = load_adapters(base, tmp_path / "adapters", dropout=0.25)
    assert {x.rate for x in dropping(loaded)} == {0.25}


def test_a_model_that_hands_on_no_key_is_refused():
    model = nnx.eval_shape(lambda: nnx.Sequential(nnx.Linear(2, 2, rngs=nnx.Rngs(0))))
    graphdef, state = nnx.split(model)
    with pytest.raises(ValueError, match="for adapters in the layers of a Transformer"):
        jax.eval_shape(lambda x: add_lora(nnx.merge(graphdef, x), 1, dropout=0.1), state)
