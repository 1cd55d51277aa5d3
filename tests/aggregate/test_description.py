"""A step finds the methods that describe themselves, whatever combines them."""

import json

import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jdml.aggregate import MethodDescription, average_params, described, mean_gradients
from jdml.communicate import error_feedback
from jdml.communicate.codecs import int8
from jdml.sharding import make_mesh
from jdml.train import make_step
from tests.aggregate.methods import METHODS

PARAMS = {"a": np.zeros((64, 64), np.float32), "b": np.zeros((64, 64), np.float32)}


def loss_fn(params, batch, key):
    return jnp.mean((params["a"] + params["b"] - batch.mean()) ** 2), {}


def methods_of(tx):
    init_state, step = make_step(loss_fn, tx, make_mesh({"data": 4, "model": 2}))
    init_state.abstract(PARAMS)
    return step.methods


def local(every):
    return optax.chain(optax.sgd(0.1), average_params("data", every))


@pytest.mark.parametrize(
    ("tx", "expected"),
    [
        (local(4), [(4, "opt_state/1")]),
        (
            optax.chain(mean_gradients("data"), optax.apply_if_finite(optax.sgd(1), 1)),
            [(1, "opt_state/0")],
        ),
        (optax.inject_hyperparams(local, ["every"])(4), [(4, "opt_state/inner_state/1")]),
        (
            optax.partition({"y": local(2), "x": local(3)}, {"a": "x", "b": "y"}),
            [
                (2, "opt_state/inner_states/y/inner_state/1"),
                (3, "opt_state/inner_states/x/inner_state/1"),
            ],
        ),
        (local(lambda steps: 2), [(None, "opt_state/1")]),
    ],
)
def test_methods_are_found_with_their_states(tx, expected):
    found = [(x.description.period, x.path) for x in methods_of(tx)]
    assert found == expected


@pytest.mark.slow
def test_every_method_has_a_description_that_is_equal_in_each_start():
    for name, method in METHODS.items():
        (found,) = methods_of(method.make(optax.sgd(0.1)))
        assert found.path is not None, name
        assert " at 0x" not in json.dumps(found.description.settings), name


def test_a_codec_is_recorded_with_its_arguments():
    def settings(codec):
        (found,) = methods_of(optax.chain(mean_gradients("data", codec), optax.sgd(0.1)))
        return found.description.settings

    assert settings(error_feedback(int8(64))) == settings(error_feedback(int8(64)))
    assert settings(error_feedback(int8(64))) != settings(error_feedback(int8(128)))


def test_a_result_that_the_state_lacks_is_refused():
    tx = described(optax.sgd(0.1), MethodDescription("mine", "weights", result="center"))
    with pytest.raises(ValueError, match="mine: its description has result='center', but"):
        methods_of(tx)
