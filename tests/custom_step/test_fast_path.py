"""Repeated calls take the fast path, which notices every change between them."""

import dataclasses
import functools
import gc
import os
import random
import weakref
from collections.abc import Callable
from unittest import mock

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

import jdml
from jdml._internals.leaf_pattern import LeafPattern
from jdml.aggregate import average_params
from jdml.custom_step.arguments import flatten_call
from jdml.step.capture.arguments import CallArguments
from jdml.step.capture.reader import CallReader
from tests.custom_step import worker_programs
from tests.custom_step.changed_calls import (
    CHANGES,
    OTHER_CHANGES,
    STRUCTURE_CHANGES,
    Call,
    Layer,
    make_step,
)
from tests.custom_step.programs import SGD, assert_close, normal

SEEDS = range(*map(int, os.environ.get("SEEDS", "0:2").split(":")))
MESH = {"data": 2}
X = normal(8, 4)


def jit(function, **options):
    return jdml.jit(function, MESH, devices=jax.devices()[:2], **options)


def watching_ordinary_calls():
    """Only an ordinary call parses its arguments."""
    return mock.patch.object(CallArguments, "from_call", wraps=CallArguments.from_call)


def reach_fast_path(call):
    """Calls a step three times: to plan it, with the placed state, and on the fast path."""
    call()
    call()
    with watching_ordinary_calls() as parse:
        result = call()
    assert not parse.called
    return result


def make_reader(call):
    """Returns the leaves of a call, and a function that reads those of a call like it."""
    parsed = CallArguments.from_call(call.args, call.keywords, {}, ())
    leaves, structure = flatten_call(parsed)
    reader = CallReader(structure, leaves)
    pattern = LeafPattern(leaves)

    def read(call):
        try:
            arguments = reader.read(call.args, call.keywords)
        except KeyError:  # A container has as many children as before, under other keys.
            return None
        return arguments.leaves if arguments and pattern.matches(arguments.leaves) else None

    return leaves, read


def test_a_reader_finds_the_leaves_of_its_own_structure_and_of_no_other():
    _, read_original = make_reader(Call())
    for name, change in STRUCTURE_CHANGES.items():
        call = Call()
        change(call)
        leaves, read_changed = make_reader(call)
        assert read_original(call) is None, name
        assert read_changed(Call()) is None, name
        assert list(map(id, read_changed(call))) == list(map(id, leaves)), name


def test_a_reader_refuses_a_variable_that_flax_would_not_update():
    call = Call()
    _, read = make_reader(call)
    leaked = []
    jax.eval_shape(lambda: leaked.append(nnx.BatchStat(call.model.count.get_value())))
    call.model.count = leaked[0]
    assert read(call) is None


def compare_with_nnx_jit(changes, donated):
    """Makes the same changes to two calls, and repeats each until it takes the fast path."""
    options = {"static_argnames": "mode", "donate_argnums": donated}
    step = jit(make_step(jdml.grad), sample_dims={"x": 0}, **options)
    reference = nnx.jit(make_step(nnx.grad), static_argnames="mode")
    call, reference_call = Call(), Call()

    def compare():
        model, checksum, total = call.run(step)
        _, expected_checksum, expected_total = reference_call.run(reference)
        assert model is call.model
        assert checksum == expected_checksum
        assert_close([total, nnx.state(model)], [expected_total, nnx.state(reference_call.model)])

    reach_fast_path(compare)
    for name in changes:
        print(name)  # for the report of a failure
        CHANGES[name](call)
        CHANGES[name](reference_call)
        reach_fast_path(compare)


@pytest.mark.slow
def test_each_change_gives_the_result_of_nnx_jit():
    compare_with_nnx_jit(CHANGES, donated=0)


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_random_changes_give_the_result_of_nnx_jit(seed):
    generator = random.Random(seed)
    # With few kinds of changes, calls often return to a structure that the fast path knows.
    kinds = generator.sample(list(STRUCTURE_CHANGES), 2) + generator.sample(list(OTHER_CHANGES), 3)
    compare_with_nnx_jit(generator.choices(kinds, k=15), donated=0 if seed % 2 else ())


def descend(layer, x):
    grads = jdml.grad(lambda layer: jnp.mean(layer(x) ** 2))(layer)
    layer.kernel[...] -= 0.1 * grads["kernel"][...]


@pytest.mark.slow
def test_a_donated_array_is_reported():
    step = jit(descend, donate_argnums=0)
    layer = Layer(0)
    reach_fast_path(lambda: step(layer, X))
    stale = nnx.clone(layer)
    step(layer, X)
    with pytest.raises(ValueError, match="'layer/kernel' was deleted"):
        step(stale, X)


@pytest.mark.slow
def test_a_step_keeps_no_model_alive():
    step = jdml.jit(descend, devices=jax.devices()[:1])
    layer = Layer(0)
    layer.itself = layer
    reach_fast_path(functools.partial(step, layer, X))
    kernel = weakref.ref(layer.kernel.get_value())
    layer.kernel = Layer(1).kernel
    assert kernel() is None
    model = weakref.ref(layer)
    del layer
    gc.collect()
    assert model() is None


@pytest.mark.slow
def test_shardings_shapes_and_the_current_mesh_are_noticed():
    mesh = Mesh(jax.devices(), "fsdp")
    step = jdml.jit(lambda w, x: w - jdml.grad(lambda w: jnp.mean((x @ w) ** 2))(w), mesh)
    w = jax.device_put(normal(8, 8), NamedSharding(mesh, P("fsdp")))
    x = jnp.asarray(normal(16, 8))
    assert reach_fast_path(lambda: step(w, x)).sharding == w.sharding
    resharded = jax.device_put(w, NamedSharding(mesh, P(None, "fsdp")))
    assert step(resharded, x).sharding == resharded.sharding
    reach_fast_path(lambda: step(w, x))
    with watching_ordinary_calls() as parse:
        step(w, x[:8])
    assert parse.called
    reach_fast_path(lambda: step(w, x))
    with jax.set_mesh(mesh), watching_ordinary_calls() as parse:
        step(w, x)
    assert parse.called


@pytest.mark.slow
def test_transformations_debugging_and_clear_cache_still_apply():
    traces = []

    @jdml.jit
    def step(x):
        traces.append(x)
        return jnp.log(x)

    x = np.ones(8, np.float32)
    reach_fast_path(lambda: step(x))
    np.testing.assert_array_equal(jax.grad(lambda x: step(x).sum())(x), x)
    with jax.disable_jit():
        step(x)
    assert traces[-1] is x
    with jax.debug_nans(True), pytest.raises(FloatingPointError, match="step is not finite"):
        step(-x)
    traces.clear()
    step.clear_cache()
    step(x)
    assert traces


@dataclasses.dataclass(unsafe_hash=True)
class Config:
    scale: float


@pytest.mark.slow
def test_a_change_within_a_static_value_is_noticed_after_an_equal_one_was_traced():
    step = jit(lambda layer, x: layer.config.scale * x)
    first, second = Layer(0), Layer(0)
    first.config, second.config = Config(1.0), Config(1.0)
    step(first, X)
    reach_fast_path(lambda: step(second, X))
    second.config.scale = 2.0
    np.testing.assert_array_equal(step(second, X), 2 * X)


@pytest.mark.slow
def test_a_change_within_a_static_argument_is_noticed_by_its_hash():
    step = jit(lambda config, x: config.scale * x, static_argnums=0)
    config = Config(1.0)
    reach_fast_path(lambda: step(config, X))
    config.scale = 2.0
    np.testing.assert_array_equal(step(config, X), 2 * X)


@pytest.mark.slow
def test_static_leaves_of_an_equinox_module_are_compared_and_returned():
    class Scale(eqx.Module):
        weight: jax.Array
        factor: float | jax.Array
        activation: Callable

    step = jit(lambda model, x: (model, model.activation(x * model.weight) * model.factor))
    weight = jnp.ones(4)
    for factor, activation in [(2.0, jnp.sin), (3.0, jnp.sin), (3.0, jnp.cos), (weight, jnp.cos)]:
        model = Scale(weight, factor, activation)
        returned, y = reach_fast_path(functools.partial(step, model, X))
        assert eqx.tree_equal(returned, model)
        assert_close([y], [activation(X) * factor])


@pytest.mark.slow
def test_returned_objects_and_written_back_variables_keep_their_identity():
    def function(layer, counts):
        counts["calls"][...] += 1
        return {"same": layer, "new": nnx.List([layer])}

    step = jit(function, graph=True)
    layer = Layer(0)
    counts = {"calls": nnx.Variable(jnp.zeros(()))}
    result = reach_fast_path(lambda: step(layer, counts))
    assert result["same"] is layer
    assert result["new"][0] is layer
    assert counts["calls"][...] == 3


@pytest.mark.slow
def test_a_step_that_changes_more_than_variables_repeats_that_in_every_call():
    def count(layer):
        layer.count += 1

    def tag(layer):
        layer.kernel.set_metadata(tag="new")

    layer = Layer(0)
    layer.count = jnp.zeros(())
    steps = jit(count), jit(tag), jit(tag, graph_updates=False)
    for number in range(1, 4):
        steps[0](layer)
        assert layer.count == number
        for step in steps[1:]:
            step(layer)
            layer.kernel.del_metadata("tag")


@pytest.mark.slow
def test_workers_take_the_fast_path():
    create, function = worker_programs.pytree(optax.chain(SGD, average_params("data", every=2)))
    step = jdml.jit(function, {"data": 2, "fsdp": 4}, workers="data")
    batch = worker_programs.make_batch(0)
    states = [step.init(create, batch)]
    reach_fast_path(lambda: states.append(step(*states[-1], batch)))
    ordinary = step.lower(*states[-2], batch).compile()
    assert_close(states[-1], ordinary(*states[-2], batch))
