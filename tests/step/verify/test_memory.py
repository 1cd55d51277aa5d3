"""``step.verify`` shards a reference that fits no device, and holds no more than it has counted."""

import collections
import functools
import gc

import jax
import optax
import pytest

import jdml
from jdml.aggregate import consensus_admm
from jdml.communicate.codecs import int8
from jdml.custom_step import function as program
from jdml.custom_step.planned_gradient import PlannedGradient
from jdml.custom_step.verify.step_under_test import CustomStepUnderTest
from jdml.step.verify import comparison, layout, memory, verifier
from jdml.tracing.walk import rewrite_jaxpr
from tests.custom_step.programs import layers, mlp, normal, update

pytestmark = pytest.mark.slow

X = normal(8, 256)
ADAM = optax.adam(1e-3)
WEIGHT_BYTES = 3 * 256 * 256 * 4
OWN_SHARDINGS = "not compared: XLA's handling of the state's shardings"


def train(state, x, tx, grad):
    return update(*state, grad(lambda weights: ((mlp(weights, x) - x) ** 2).mean())(state[0]), tx)


def prepare(copies, mesh, tx=ADAM, grad=jdml.grad, **options):
    """Returns ``(step, state)``, for devices that hold so many copies of the weights."""
    function = functools.partial(train, tx=tx, grad=grad)
    step = jdml.jit(function, mesh, memory=copies * WEIGHT_BYTES, donate_argnums=0, **options)
    weights = layers(256, 256, 256, 256)
    (state,) = step.init(lambda: ((weights, tx.init(weights)),), X)
    return step, state


def count_live_bytes():
    """Returns the bytes of each device; arrays can share a buffer."""
    shards = [shard for array in jax.live_arrays() for shard in array.addressable_shards]
    sizes = {(x.device, x.data.unsafe_buffer_pointer()): x.data.nbytes for x in shards}
    totals = collections.Counter()
    for (device, _), size in sizes.items():
        totals[device] += size
    return totals


def verify_and_measure(step, state, monkeypatch):
    """Returns the result, and the ratio of the bytes that ``verify`` adds to those it counts."""
    counted = []
    added = []
    wait = jax.block_until_ready

    def choose_without_room(*arguments):
        chosen = memory.choose_reference(*arguments)
        counted.append(chosen.memory._replace(state=0, temporaries=0).peak)
        return chosen._replace(room=0)

    def wait_and_measure(tree):
        wait(tree)
        added.append(max((count_live_bytes() - before).values(), default=0))
        return tree

    monkeypatch.setattr(verifier, "choose_reference", choose_without_room)
    monkeypatch.setattr(jax, "block_until_ready", wait_and_measure)
    gc.collect()
    before = count_live_bytes()
    return step.verify(state, X), max(added) / counted[0]


@pytest.fixture(autouse=True)
def without_arrays_of_other_tests(monkeypatch):
    monkeypatch.setattr(memory, "count_other_array_bytes", lambda *_: 0)


def double_gradients(monkeypatch):
    def constrain(self, gradients):
        return jax.tree.map(lambda gradient: 2 * gradient, gradients)

    monkeypatch.setattr(PlannedGradient, "_constrain_like_weights", constrain)


# name → the copies of the weights that a device holds, the step's mesh, and the reference
LAYOUTS = {
    "one-device": (20, {"fsdp": 4}, "one device"),
    "other-mesh": (6, {"model": 4}, "fsdp=4 on 4 devices (cpu), sharded because"),
    "same-shardings": (6, {"fsdp": 4}, "fsdp=4 on 4 devices (cpu), sharded because"),
}


@pytest.mark.parametrize("name", LAYOUTS)
def test_a_broken_pass_is_found_within_the_counted_memory(name, monkeypatch):
    copies, mesh, reference = LAYOUTS[name]
    if name == "same-shardings":
        monkeypatch.setattr(layout, "_choose_mesh", lambda *_: None)
    step, state = prepare(copies, mesh)
    result = step.verify(state, X)
    assert result
    assert result.reference.startswith(reference)
    assert (OWN_SHARDINGS in str(result)) == (name == "same-shardings")
    assert all(array._npy_value is None for array in jax.tree.leaves(state) if array.ndim)

    double_gradients(monkeypatch)
    with pytest.warns(UserWarning, match="3 of 3 gradients differ"):
        result, share = verify_and_measure(step, state, monkeypatch)
    assert not result
    assert result.reference.startswith(reference)
    # The count also reserves one weight for the probes of an update, and these updates are equal.
    assert 0.9 < share <= 1


def test_updates_that_do_not_fit_beside_a_probe_take_turns(monkeypatch):
    # Only probes can now explain the rounding of the moments, which get each side's own gradients.
    monkeypatch.setattr(verifier, "min_tolerance", lambda _: 1e-12)
    result = verify_and_measure(*prepare(20, {"fsdp": 4}, grad=jax.grad), monkeypatch)[0]
    assert result
    assert sum(error > 1e-12 for error in result.other_errors.values()) >= 3


def test_a_broken_update_is_found_within_the_counted_memory(monkeypatch):
    def replace(equation):
        is_sum = equation.primitive is jax.lax.add_p and equation.outvars[0].aval.ndim
        return [equation.replace(primitive=jax.lax.sub_p) if is_sum else equation]

    monkeypatch.setattr(comparison, "_MIN_GROUP_BYTES", 0)  # as for large arrays
    monkeypatch.setattr(program, "cast_outer_layers", lambda x, _: rewrite_jaxpr(x, replace))
    with pytest.warns(UserWarning, match="sharded because.*different: the "):
        result, share = verify_and_measure(*prepare(6, {"fsdp": 4}), monkeypatch)
    assert len(result.others_differing) == 3
    assert 0.95 < share <= 1.01  # Probes also keep scalars.


TWO_BY_FOUR = {"data": 2, "fsdp": 4}
OPTIONS = {
    "codec": {"codec": int8()},
    "precision": {"precision": "bfloat16"},
    "workers": {"workers": "data", "tx": consensus_admm(ADAM, "data", rho=0.1, every=1)},
}


@pytest.mark.parametrize("name", OPTIONS)
def test_options_work_with_a_sharded_reference(name):
    step, state = prepare(9, TWO_BY_FOUR, **OPTIONS[name])
    result = step.verify(state, X)
    assert result
    assert "sharded" in result.reference


def test_a_lack_of_memory_gives_the_remedy(monkeypatch):
    step, state = prepare(2.5, {"fsdp": 4})
    with pytest.raises(ValueError, match=r"needs at least .* may use .* verify fewer layers\.$"):
        step.verify(state, X)
    step, state = prepare(3.4, {"data": 2, "fsdp": 2})
    with pytest.raises(ValueError, match="gives the devices of 'data' to 'fsdp'"):
        step.verify(state, X)

    def fail(*_):
        raise jax.errors.JaxRuntimeError(
            "RESOURCE_EXHAUSTED: Out of memory while trying to allocate 8 bytes."
        )

    monkeypatch.setattr(CustomStepUnderTest, "run", fail)
    with pytest.raises(MemoryError, match="verify ran out of memory; pass fewer or shorter"):
        jdml.jit(mlp, {"data": 2}).verify(layers(256, 8), X)
