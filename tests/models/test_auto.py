"""``attention="auto"``: the selected algorithms, and that they equal attention with all scores."""

import functools

import jax
import numpy as np
import pytest
from flax import nnx

from jdml.models import TransformerConfig, next_token_loss
from jdml.models.attention.splash import splash_attention
from jdml.models.transformer import forms, strips
from jdml.sharding import no_mesh
from tests.marks import slow

SEGMENTS = np.array([[1] * 5 + [2] * 7, [1] * 12, [3] * 11 + [0], [1] * 2 + [2] * 10], np.int32)
LAYERS_DIFFER = {"window": 3, "window_layers": (True, False), "attention_softcap": 2.0}


def test_what_it_chooses():
    config, half = TransformerConfig(), TransformerConfig(dtype="bfloat16")
    assert config.attention == "auto"
    assert [forms.choose(config, "cpu", seq) for seq in (127, 128, 1023, 1024, 1100)] == [
        "full", "strips", "strips", "blocks", "blocks",
    ]  # fmt: skip
    assert forms.choose(TransformerConfig(causal=False), "cpu", 512) == "full"
    assert forms.choose(config, "gpu", 512) == "full"
    assert forms.choose(config, "tpu", 300) == "splash"
    assert forms.choose(half, "gpu", 300) == "cudnn"
    capped = TransformerConfig(dtype="bfloat16", attention_softcap=3.0)
    assert [forms.choose(c, "gpu", 4096) for c in (config, capped)] == ["blocks", "blocks"]
    # For a ring, the positions of each device must consist of whole blocks.
    assert [forms.choose(half, "tpu", seq, 4) for seq in (512, 1024, 1100)] == [
        "full", "blocks", "full",
    ]  # fmt: skip


def evaluate(model, tokens, segment_ids):
    graphdef, params = nnx.split(model)

    def loss(params):
        model = nnx.merge(graphdef, params)
        return next_token_loss(model, tokens, tokens, segment_ids=segment_ids)

    with no_mesh():
        return jax.jit(jax.value_and_grad(loss))(nnx.to_pure_dict(params))


def test_padded_blocks_give_the_same_logits(make, forward, tokens, monkeypatch, one_device):
    wanted = forward(make(attention="full", **LAYERS_DIFFER), tokens, segment_ids=SEGMENTS)
    monkeypatch.setattr(forms, "choose", lambda *_: "blocks")
    monkeypatch.setattr(forms, "SMALLEST_BLOCK", 8)
    got = forward(make(**LAYERS_DIFFER), tokens, segment_ids=SEGMENTS)
    got, wanted = (np.asarray(logits)[SEGMENTS > 0] for logits in (got, wanted))
    np.testing.assert_allclose(got, wanted, rtol=1e-3, atol=2e-5)


@pytest.mark.parametrize(
    ("form", "changes"),
    [
        slow("blocks", LAYERS_DIFFER),
        slow("strips", LAYERS_DIFFER),
        slow("strips", {"unroll": True, "remat": "none"}),
        slow("blocks", {"causal": False}),
        slow("splash", LAYERS_DIFFER),
        slow("splash", {"causal": False}),
    ],
)
def test_equals_all_scores_at_once(make, tokens, monkeypatch, form, changes):
    """Twelve positions are padded to whole blocks."""
    segment_ids = SEGMENTS if changes is LAYERS_DIFFER else None
    wanted = evaluate(make(attention="full", **changes), tokens, segment_ids)
    monkeypatch.setattr(forms, "choose", lambda *_: form)
    if form == "blocks":
        monkeypatch.setattr(forms, "SMALLEST_BLOCK", 8)
    monkeypatch.setattr(strips, "MIN_STRIP", 5)
    interpreted = functools.partial(splash_attention, interpret=True)
    monkeypatch.setattr(forms, "splash_attention", interpreted)
    got = evaluate(make(**changes), tokens, segment_ids)
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, rtol=1e-3, atol=2e-5), got, wanted)
