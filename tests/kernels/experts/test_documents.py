"""Padding and other documents in a sequence change nothing about a document."""

import jax
import numpy as np
import pytest
from flax import nnx

from jdml.kernels.experts import balance_of, capacity_of, kept_in_documents, route
from jdml.models import TransformerConfig
from jdml.models.attention import unzigzag, zigzag
from jdml.models.transformer.experts import Experts
from jdml.sharding import make_mesh, no_mesh, presets, use_rules
from tests.kernels.experts.problem import assert_equal
from tests.models.packed_rows import DOCUMENTS, SEGMENTS
from tests.support.random_weights import normal, with_random_weights
from tests.support.sharded import call_split

EXPERTS, EMBED = 4, 8
X = normal(0, (*SEGMENTS.shape, EMBED))
IS_TEXT = SEGMENTS > 0


def kept_alone(experts, factor):
    """The choices [length, k] of one document take their places one after the other."""
    length, choices = experts.shape
    free = [capacity_of(factor, choices, length, EXPERTS)] * EXPERTS
    kept = np.zeros(experts.shape, bool)
    for choice, token in np.ndindex(choices, length):
        free[experts[token, choice]] -= 1
        kept[token, choice] = free[experts[token, choice]] >= 0
    return kept


@pytest.mark.quick("2-1.0")
@pytest.mark.parametrize(("choices", "factor"), [(1, 1.1), (2, 1.0), (3, 0.5)])
def test_a_document_keeps_the_choices_that_it_keeps_alone(choices, factor):
    # The second half has its padding in front, and the same number for separate documents.
    segments = np.concatenate([SEGMENTS, np.where(IS_TEXT, SEGMENTS % 2 + 1, 0)[:, ::-1]])
    experts = np.argsort(normal(1, (*segments.shape, EXPERTS)))[..., :choices].astype(np.int32)
    wanted = np.zeros(experts.shape, bool)
    for row, begin, length in DOCUMENTS:
        mirrored = row + len(SEGMENTS), SEGMENTS.shape[1] - begin - length
        for at, first in ((row, begin), mirrored):
            document = at, slice(first, first + length)
            wanted[document] = kept_alone(experts[document], factor)
    got = jax.jit(kept_in_documents, static_argnums=(2, 3))(experts, segments, EXPERTS, factor)
    np.testing.assert_array_equal(got, wanted)
    assert not wanted[segments > 0].all()


@pytest.mark.slow
def test_padding_enters_no_loss_and_no_metric():
    @jax.jit
    def measure(logits, kept, counted=None):
        def total(logits):
            balance = balance_of(route(logits, 2), kept, counted)
            return sum(balance), balance

        return jax.grad(total, has_aux=True)(logits)

    logits, kept = normal(2, (*SEGMENTS.shape, EXPERTS)), normal(3, (*SEGMENTS.shape, 2)) < 1
    slope, balance = jax.device_get(measure(logits, kept, IS_TEXT))
    assert_equal((slope[IS_TEXT], balance), measure(logits[IS_TEXT], kept[IS_TEXT]))
    assert not slope[~IS_TEXT].any()
    for x in jax.tree.leaves(measure(logits, kept, np.zeros_like(IS_TEXT))):
        np.testing.assert_array_equal(x, 0)


def layer_of(factor, mesh=None, **changes):
    """``run(x, segment_ids)``: the output, the ``Balance`` and the gradients of a layer."""
    config = TransformerConfig(
        embed_dim=EMBED, mlp_dim=6, num_experts=EXPERTS, capacity_factor=factor, **changes
    )
    with no_mesh():
        graphdef, params = with_random_weights(lambda: Experts(config, nnx.Rngs(0)))

    def loss(params, x, segment_ids):
        y, balance = nnx.merge(graphdef, params)(x, segment_ids)
        return jax.numpy.sin(y).sum() + sum(balance), (y, balance)

    @jax.jit
    def run(x, segment_ids=None):
        slopes, (y, balance) = jax.grad(loss, has_aux=True)(params, x, segment_ids)
        return y, balance, slopes

    return lambda *args: jax.device_get(
        run(*args) if mesh is None else call_split(run, mesh, *args)
    )


@pytest.mark.slow
@pytest.mark.parametrize("factor", [None, 0.75])
def test_a_layer_computes_each_document_as_if_alone(factor):
    run = layer_of(factor)
    with no_mesh():
        y, balance, _ = run(X, SEGMENTS)
        for row, begin, length in DOCUMENTS[1:4]:
            document = slice(row, row + 1), slice(begin, begin + length)
            assert_equal(y[document], run(X[document])[0])
        for x in jax.tree.leaves(run(X, 0 * SEGMENTS)):
            np.testing.assert_array_equal(x, 0)
    assert not y[~IS_TEXT].any()
    assert (balance.dropped > 0) == (factor is not None)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("factor", "names", "packed"),
    [
        (None, {"seq": "seq"}, True),
        (0.75, {"seq": "seq"}, True),
        (0.75, {"seq": "seq", "mlp": "seq"}, False),  # the layer gathers the sequence
    ],
    ids=str,
)
def test_sharded_sequences_in_zigzag_order_equal_one_device(factor, names, packed):
    given = (X, SEGMENTS) if packed else (X,)
    with no_mesh():
        wanted = layer_of(factor)(*given)
    rules = presets.expert_parallel(presets.data_parallel()).replace(**names)
    mesh = make_mesh({"data": 1, "expert": 4, "seq": 2})
    run = layer_of(factor, mesh, attention="ring", seq_order="zigzag", flatten_tokens=False)
    with use_rules(mesh, rules):
        y, *rest = run(*(zigzag(x, 2) for x in given))
    assert_equal((unzigzag(y, 2), *rest), wanted)
