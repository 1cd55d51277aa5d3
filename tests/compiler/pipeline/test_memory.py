"""The memory of the compiled program compared with the formula of its schedule."""

import jax
import jax.numpy as jnp
import pytest

from jdml.partition.pipeline import gpipe, one_f_one_b, pipeline, zero_bubble
from tests.compiler.pipeline.model import block, first, last, make_params, mesh_of

pytestmark = pytest.mark.slow

ROWS = 4096
"""Samples of a micro-batch: activations dwarf parameters."""


def temporaries(schedule, micro_batches, remat=False):
    """Bytes on each of four stages."""
    pipe = pipeline(
        first,
        block,
        last,
        mesh_of(stage=4),
        num_layers=8,
        micro_batches=micro_batches,
        schedule=schedule,
        remat=remat,
    )
    samples = ROWS * micro_batches
    batch = {
        "x": jax.ShapeDtypeStruct((samples, 8), jnp.float32),
        "y": jax.ShapeDtypeStruct((samples, 3), jnp.float32),
    }
    gradients = jax.jit(jax.value_and_grad(pipe, has_aux=True))
    compiled = gradients.lower(pipe.arrange(make_params(8)), batch).compile()
    memory = compiled.memory_analysis()
    return memory.temp_size_in_bytes - samples * 11 * 4  # the batch, divided into micro-batches


@pytest.fixture(scope="module")
def measured():
    return {
        (name, count): temporaries(schedule, count, remat)
        for name, schedule, remat in (
            ("gpipe", gpipe(), False),
            ("1f1b", one_f_one_b(), False),
            ("remat", one_f_one_b(), True),
            ("zero-bubble", zero_bubble(), False),
        )
        for count in ((4, 12) if name != "remat" else (4,))
    }


def kept_per_micro_batch():
    """Bytes that a stage's two layers store: x, hidden units and values for silu's derivative."""
    from jdml.compiler.pipeline.layer_passes import make_layer_passes

    layer = jax.tree.map(lambda p: p[0], make_params(1)["layers"])
    x = jax.ShapeDtypeStruct((ROWS, 8), jnp.float32)
    made = make_layer_passes(
        lambda p, x, extras: block(p, x, None, None), layer, x, (), split=False
    )
    return 2 * sum(s.size * s.dtype.itemsize for s in made.kept)


def test_gpipe_holds_more_with_every_micro_batch_and_the_others_do_not(measured):
    kept = kept_per_micro_batch()
    x = ROWS * 8 * 4
    # The last stage of GPipe also stores its outputs, one x for each micro-batch.
    grown = measured["gpipe", 12] - measured["gpipe", 4]
    assert grown == pytest.approx(8 * (kept + x), rel=0.02)
    for name in ("1f1b", "zero-bubble"):
        assert abs(measured[name, 12] - measured[name, 4]) < 0.1 * kept


def test_what_is_kept_is_most_of_it(measured):
    assert measured["1f1b", 4] > 4 * kept_per_micro_batch()
    assert measured["remat", 4] < 0.6 * measured["1f1b", 4]
