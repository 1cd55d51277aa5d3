"""On eight H100s, a sampler on a training state is at least as fast as a layout by hand."""

import dataclasses

import jax
import jax.numpy as jnp
import pytest

from benchmarks.sampling import programs
from benchmarks.sampling.__main__ import compare

pytestmark = pytest.mark.slow

SHALLOW = programs.Llama(num_layers=8)
PROGRAMS = {
    "generate": lambda: programs.generate(SHALLOW),
    "one prompt": lambda: programs.generate(SHALLOW, batch_size=1),
    "decode": lambda: programs.decode(SHALLOW),
    "denoise": programs.denoise,
    "roll_out": programs.roll_out,
}


@pytest.mark.parametrize("name", PROGRAMS)
def test_a_sampler_is_not_behind_a_layout_by_hand(name):
    own, plain, by_hand = compare(PROGRAMS[name](), 8)
    assert own <= 1.02 * min(plain, by_hand)


def test_a_float32_cache_costs_little_more():
    wide = dataclasses.replace(SHALLOW, cache_dtype="float32")
    seconds = [compare(programs.generate(model), 8)[0] for model in (wide, SHALLOW)]
    assert seconds[0] <= 1.05 * seconds[1]


def test_a_cache_that_is_indexed_by_example_is_not_resharded(monkeypatch):
    program = programs.generate(SHALLOW, batch_size=1024, length=64, num_tokens=64)
    expected, _, _ = compare(program, 8)

    def write(cache, new, start, axis):
        positions = start + jnp.arange(new.shape[1]) + jnp.zeros((len(new), 1), int)
        return cache.at[jnp.arange(len(new))[:, None], positions].set(new)

    monkeypatch.setattr(jax.lax, "dynamic_update_slice_in_dim", write)
    jax.clear_caches()
    assert compare(program, 8)[0] <= 1.1 * expected
