"""Every pair of method, codec and topology that the options accept can be traced."""

import itertools

import jax
import jax.numpy as jnp
import pytest

from jdml.recipes.methods import MethodOptions, build_optimizer
from jdml.recipes.methods.table import CODECS, METHODS
from jdml.sharding import make_mesh
from jdml.train import dynamic_loss_scale, make_step
from jdml.train.task.optimizer import find_optimizer_call
from jdml.weights.model_structure import split_model

TOPOLOGIES = ("two_phase", "ring", "tree", "all_gather")
PARAMS = {
    "w": jax.ShapeDtypeStruct((16, 16), "float32"),
    "b": jax.ShapeDtypeStruct((4,), "float32"),
}


def pairs(method):
    """Each of the method's codecs with one topology; the methods take them in different turns."""
    if method == "sparse":
        return [("auto", None)]
    taken = METHODS[method]
    routed = [name for name, other in METHODS.items() if "topology" in other.settings]
    found = []
    for codec in taken.codecs:
        topology = None
        if method in routed and codec not in ("power_sgd", "none"):
            topology = TOPOLOGIES[(routed.index(method) + CODECS.index(codec)) % len(TOPOLOGIES)]
        found.append((codec, topology))
    return found


def trace(method, wrap=lambda tx: tx, **given):
    options = MethodOptions(method=method, optimizer=METHODS[method].optimizers[0], **given)
    tx = wrap(build_optimizer(options, 100, "data", 4))
    mesh = make_mesh({"data": 4, "model": 2})
    state = make_step(lambda *_: (jnp.zeros(()), {}), tx, mesh).init.abstract(PARAMS)
    assert state.params["w"].shape in [(16, 16), (4, 16, 16)]


def test_the_cases_hold_every_pair():
    cases = [(method, *pair) for method in METHODS for pair in pairs(method)]
    routed = [name for name, method in METHODS.items() if "topology" in method.settings]
    assert {(m, t) for m, _, t in cases} >= set(itertools.product(routed, TOPOLOGIES))
    codecs = set(CODECS) - {"power_sgd", "none"}
    assert {(c, t) for _, c, t in cases} >= set(itertools.product(codecs, TOPOLOGIES))


def test_an_exchange_in_flight_can_be_gathered():
    trace("streaming-diloco", codec="top_k")


@pytest.mark.slow
@pytest.mark.parametrize("method", METHODS)
def test_a_method_takes_its_codecs_and_topologies_and_a_loss_scale(method):
    for codec, topology in pairs(method):
        trace(method, codec=codec, topology=topology)
    trace(method, lambda tx: dynamic_loss_scale(tx, "data"))
    # The commands rely on the Trainer to see that each method has workers, even a single one.
    options = MethodOptions(method=method, optimizer=METHODS[method].optimizers[0])
    tx = build_optimizer(options, 100, "data", 1 + (method == "backup"))
    assert find_optimizer_call(tx, split_model(PARAMS)[0], PARAMS, ["full"]).has_workers
