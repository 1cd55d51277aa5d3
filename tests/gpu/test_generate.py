"""Generation on GPUs: the cache is updated in place, and kernels are converted once."""

import pytest

from jdml.plan import Layout
from tests.gpu.programs import SMALL, calls_of, compile_quickly, gpu_mesh, repeated_waits
from tests.models.decoding import (
    IN_PLACE,
    cache_writes,
    dtypes_of_stacked_kernels,
    largest_float32_input,
    lower_generation,
)
from tests.support.marks import slow

BATCH, PROMPT, TOKENS = 2, 4096, 40


@pytest.mark.parametrize(
    ("layout", "options"),
    [
        (Layout(), {"stop": (2,), "lengths": [PROMPT, 7]}),
        slow(Layout(data=2, model=2), {}),
    ],
)
def test_a_token_copies_no_cache_and_converts_no_kernel(layout, options):
    lowered = lower_generation(SMALL, layout, gpu_mesh(layout), (BATCH, PROMPT), TOKENS, **options)
    compiled = compile_quickly(lowered)
    assert cache_writes(compiled, SMALL.num_layers, PROMPT + TOKENS) == IN_PLACE
    assert largest_float32_input(compiled) <= SMALL.num_layers * SMALL.embed_dim  # the norms
    # The host only waits to learn whether all texts have ended.
    assert len(repeated_waits(compiled)) == ("stop" in options)
    # The prompt goes through cuDNN. Its padding takes a mask, an eighth of the size of the scores.
    assert calls_of(compiled, "fmha") == SMALL.num_layers
    scores = 4 * BATCH * SMALL.num_heads * PROMPT**2 // layout.num_chips
    assert compiled.memory_analysis().temp_size_in_bytes < scores / 2


@pytest.mark.slow
def test_quantised_kernels_are_decoded_for_one_layer_at_a_time():
    lowered = lower_generation(SMALL, Layout(), gpu_mesh(Layout()), (1, 16), 8, "nf4")
    assert not dtypes_of_stacked_kernels(compile_quickly(lowered), SMALL)
