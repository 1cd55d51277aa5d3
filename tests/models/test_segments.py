"""Several documents in one sequence have the logits and gradients that each document has alone."""

import jax
import numpy as np
import pytest
from flax import nnx

from jdml.kernels.attention.order import places_in_segments
from jdml.models import next_token_loss
from jdml.models.attention import zigzag
from jdml.sharding import no_mesh
from tests.models.packed_rows import DOCUMENTS, SEGMENTS
from tests.support.marks import slow

TOKENS = np.random.default_rng(0).integers(24, size=SEGMENTS.shape, dtype=np.int32)


def by_itself(x):
    """[rows, seq, ...] → [documents, seq, ...], each from the first column on, zero-padded."""
    alone = np.zeros((len(DOCUMENTS), *x.shape[1:]), x.dtype)
    for n, (row, begin, length) in enumerate(DOCUMENTS):
        alone[n, :length] = x[row, begin : begin + length]
    return alone


def evaluate(model, tokens, mask=None, segment_ids=None):
    """Logits, a loss whose targets are the tokens, and its gradient."""
    graphdef, params = nnx.split(model)

    def loss(params, tokens, mask, segment_ids):
        model = nnx.merge(graphdef, params)
        value = next_token_loss(model, tokens, tokens, mask, segment_ids=segment_ids)
        return value, model(tokens, segment_ids=segment_ids)

    run = jax.jit(jax.value_and_grad(loss, has_aux=True))
    (value, logits), gradient = run(nnx.to_pure_dict(params), tokens, mask, segment_ids)
    return np.asarray(logits), float(value), gradient


def compare(got, model):
    """Compares the results of packed sequences with full attention for each document.

    The padding after a document has no effect because of causality.
    """
    is_text = by_itself(SEGMENTS) > 0
    with no_mesh():
        logits, loss, gradient = evaluate(model, by_itself(TOKENS), is_text)
    np.testing.assert_allclose(by_itself(got[0])[is_text], logits[is_text], rtol=1e-4, atol=1e-5)
    assert got[1] == pytest.approx(loss, rel=1e-5)
    jax.tree.map(
        lambda a, b: np.testing.assert_allclose(a, b, rtol=1e-3, atol=1e-5), got[2], gradient
    )


LAYERS_DIFFER = {
    "attention_softcap": 2.0,
    "window": 3,
    "window_layers": (True, False),
    "rope_layers": (False, True),
}


@pytest.mark.slow
def test_logits_of_documents_are_as_if_alone(make, forward, one_device):
    model, is_text = make(attention="full", **LAYERS_DIFFER), by_itself(SEGMENTS) > 0
    packed = np.asarray(forward(model, TOKENS, segment_ids=SEGMENTS))
    alone = np.asarray(forward(model, by_itself(TOKENS)))
    np.testing.assert_allclose(by_itself(packed)[is_text], alone[is_text], rtol=1e-4, atol=1e-5)


@pytest.mark.parametrize(
    ("form", "changes"),
    [
        slow({"attention": "xla"}, {"positions": "learned", "window": 3}),
        slow(
            {"attention": "ring", "attention_block": 4},
            {"positions": "learned", "window": 3, "attention_softcap": 2.0},
        ),
        slow({"attention": "full"}, {"num_experts": 4}),
    ],
)
def test_documents_are_as_if_alone(make, form, changes):
    if "attention_block" in form:
        form = {**form, "flatten_tokens": False}
    with no_mesh():
        got = evaluate(make(**form, **changes), TOKENS, segment_ids=SEGMENTS)
    compare(got, make(**changes))


def test_positions_begin_anew():
    wanted = np.concatenate([np.arange(n) for n in (7, 3, 4, 2)])
    np.testing.assert_array_equal(places_in_segments(SEGMENTS, 1)[0], wanted)
    np.testing.assert_array_equal(
        places_in_segments(zigzag(SEGMENTS, 4), 4)[0], zigzag(wanted, 4, dim=0)
    )


def test_segments_of_another_shape_are_refused(make):
    with no_mesh(), pytest.raises(ValueError, match=r"segment_ids: expected integers \[4, 16\]"):
        next_token_loss(make(), TOKENS, TOKENS, segment_ids=SEGMENTS[:, :-1])
