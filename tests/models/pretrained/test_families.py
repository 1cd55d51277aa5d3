"""Small models of every family: logits equal ``transformers``, and saved files are identical.

``reference.json`` contains the results of ``transformers``; ``reference.py`` creates it.
"""

import json

import jax
import numpy as np
import pytest

from jdml.models import load_pretrained, save_pretrained
from jdml.sharding import make_mesh, presets
from tests.models.pretrained.comparing import CASES, logits_of, tensors
from tests.models.pretrained.reference import write_folder

QUICK = ("gemma4-moe",)  # it has most of the optional parts of the decoder


@pytest.mark.parametrize(
    "name", [pytest.param(n, marks=[] if n in QUICK else [pytest.mark.slow]) for n in CASES]
)
def test_equals_transformers_and_goes_out_as_it_came(name, tmp_path):
    case = CASES[name]
    (tmp_path / "in").mkdir()
    folder = write_folder(tmp_path / "in", case)
    # There are two key heads, and heads of four or six dims, so each axis divides some dims of
    # every family.
    mesh = make_mesh({"fsdp": 2, "model": 2}, devices=jax.devices()[:4])
    rules = presets.fsdp_tensor(data=None).for_activations(batch=None)
    model = load_pretrained(folder, mesh, rules)
    wanted = np.array(case["logits"])
    got = np.asarray(logits_of(model, mesh, rules))[0]
    np.testing.assert_allclose(got, wanted, rtol=0, atol=1e-5 * np.abs(wanted).max())

    save_pretrained(model, tmp_path / "out")
    before, after = ((tmp_path / x / "model.safetensors").read_bytes() for x in ("in", "out"))
    assert tensors(before) == tensors(after)
    written = json.loads((tmp_path / "out" / "config.json").read_text())
    assert written == case["config"]
