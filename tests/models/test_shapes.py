"""Padding for a mesh leaves a pretrained model unchanged, or is refused."""

import json

import jax
import numpy as np
import pytest

from jdml.models import load_pretrained
from jdml.sharding import make_mesh, presets
from tests.models.pretrained.comparing import logits_of
from tests.models.pretrained.reference import HERE, write_folder

CASES = json.loads(HERE.read_text())


def padding(name):
    mesh = make_mesh({"data": 1, "odd": 3}, devices=jax.devices()[:3])
    return mesh, presets.data_parallel().replace(on_indivisible="pad", **{name: "odd"})


@pytest.mark.quick("vocab")
@pytest.mark.parametrize("name", ["embed", "vocab", "heads", "kv_heads", "experts", "layers"])
def test_padding_that_changes_the_model_is_refused(name, tmp_path):
    with pytest.raises(ValueError, match=f"pads the dim '{name}' of .*'replicate'"):
        load_pretrained(write_folder(tmp_path, CASES["mixtral"]), *padding(name))


@pytest.mark.slow
@pytest.mark.parametrize("family", ["llama-biases", "mixtral"])
def test_padded_hidden_units_change_nothing(family, tmp_path):
    model = load_pretrained(write_folder(tmp_path, CASES[family]), *padding("mlp"))
    wanted = np.array(CASES[family]["logits"])
    got = logits_of(model, *padding("mlp"))[0]
    np.testing.assert_allclose(got, wanted, rtol=0, atol=1e-5 * np.abs(wanted).max())
