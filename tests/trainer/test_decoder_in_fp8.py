"""The built-in decoder's fp8 is causal."""

import dataclasses

import numpy as np
import optax
import pytest
from flax import nnx

import jdml
from jdml.models import Transformer
from tests.models.tiny import TINY

CONFIG = dataclasses.replace(TINY, matmul="fp8_emulated", num_layers=1)
TOKENS = np.random.default_rng(0).integers(CONFIG.vocab_size, size=(2, 8))


def loss_fn(model, tokens):
    logits = model(tokens)
    with_other_tokens = model(tokens.at[1].set(0).at[0, 1:].set(0))
    return (logits**2).mean(), {"change": abs(with_other_tokens - logits)[0, 0].max()}


def make_trainer():
    create = lambda: Transformer(CONFIG, rngs=nnx.Rngs(0))  # noqa: E731
    return jdml.Trainer(create, loss_fn, optax.sgd(0.1), TOKENS, mesh={"data": 1})


@pytest.mark.slow
def test_no_token_sees_other_tokens(tmp_path):
    trainer = make_trainer()
    assert trainer.fit([TOKENS], tmp_path, 2).rows[-1]["change"] == 0
    assert trainer.evaluate(TOKENS)["change"] == 0
