"""Fixtures that build and call the small decoder."""

import dataclasses
import functools

import jax
import pytest
from flax import nnx

from jdml.models import Transformer, TransformerConfig
from tests.models.tiny import TINY

# Options that determine the parameters.
FORMS = ("norm", "positions", "mlp", "bias", "tie_embeddings")


@functools.cache
def _params(config: TransformerConfig):
    # Compiled as one program, because hundreds of small programs would take most of the time.
    return jax.jit(lambda: nnx.state(Transformer(config, rngs=nnx.Rngs(0))))()


@pytest.fixture
def make():
    """``make(**changes)`` returns the small decoder with changed options."""

    def build(**changes) -> Transformer:
        config = dataclasses.replace(TINY, **changes)
        graphdef = nnx.graphdef(nnx.eval_shape(lambda: Transformer(config, rngs=nnx.Rngs(0))))
        # Other options do not affect the parameters.
        shapes = {k: v for k, v in changes.items() if k.startswith("num_") or k in FORMS}
        return nnx.merge(graphdef, _params(dataclasses.replace(TINY, **shapes)), copy=True)

    return build


@pytest.fixture
def forward():
    """``forward(model, *args)`` calls the model in a compiled program."""

    def run(model, *args, **kwargs):
        graphdef, params = nnx.split(model)
        return jax.jit(lambda p, a, k: nnx.merge(graphdef, p)(*a, **k))(params, args, kwargs)

    return run


@pytest.fixture
def tokens():
    return jax.random.randint(jax.random.key(5), (4, 12), 0, TINY.vocab_size)
