"""Prompts of different lengths in one batch, end tokens, and top-p sampling."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from jdml.models import generate
from jdml.models.transformer import stream

pytestmark = pytest.mark.usefixtures("one_device")

FORMS = {
    "learned": {"positions": "learned", "norm": "layer", "mlp": "gelu", "bias": True},
    "windows": {"window": 3, "window_layers": (True, False)},
    "experts": {"num_experts": 4, "capacity_factor": 0.75},
}


@pytest.mark.slow
@pytest.mark.parametrize("form", FORMS)
def test_each_prompt_goes_on_as_if_it_were_alone(make, tokens, form):
    model, lengths = make(**FORMS[form]), [3, 8, 3]
    together = generate(model, tokens[:3, :8], 4, temperature=0, lengths=lengths)
    for row, prompt, length in zip(together, tokens, lengths, strict=False):
        alone = generate(model, prompt[None, :length], 4, temperature=0)
        np.testing.assert_array_equal(row, alone[0])


@pytest.mark.slow
def test_a_text_ends_and_a_stream_says_the_same(make, tokens):
    model = make()
    free = np.asarray(generate(model, tokens[:2, :6], 6, temperature=0))
    end = int(free[0, 2])
    wanted = free.copy()
    for row in wanted:
        if end in row:
            row[list(row).index(end) :] = end
    ended = generate(model, tokens[:2, :6], 6, temperature=0, stop=[end])
    np.testing.assert_array_equal(ended, wanted)
    said = np.stack(list(stream(model, tokens[:2, :6], 6, temperature=0, stop=[end])), axis=1)
    np.testing.assert_array_equal(said, wanted[:, : said.shape[1]])


@pytest.mark.slow
def test_top_p_takes_the_fewest_that_reach_it(make, tokens):
    model, prompt = make(), tokens[:1, :6]
    share = np.asarray(jax.nn.softmax(jax.jit(lambda: model(prompt))()[0, -1]))
    order = np.argsort(-share)
    top_p = float(share[order[:3]].sum() - 0.5 * share[order[2]])
    many = jnp.repeat(prompt, 200, axis=0)
    drawn = generate(model, many, 1, jax.random.key(0), top_p=top_p)
    assert set(np.asarray(drawn)[:, 0].tolist()) == set(order[:3].tolist())
    for wrong, message in (({"top_p": 0.0}, "top_p"), ({"lengths": [0]}, "lengths")):
        with pytest.raises(ValueError, match=message):
            generate(model, prompt, 1, jax.random.key(0), **wrong)
