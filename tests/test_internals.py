"""What ``jdml._internals`` assumes of JAX, Flax and Orbax. After an upgrade, these fail first."""

import functools
import socket

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from jax._src import compilation_cache, xla_bridge
from jax._src.lib import _jax
from jax.extend import core
from jax.sharding import AxisType

from jdml._internals import (
    calls,
    checkpoints,
    equations,
    errors,
    host_arrays,
    kernels,
    modules,
    processes,
    threefry,
)
from jdml._internals.equations import traced_equations, with_results
from jdml._internals.errors import Failure
from jdml.communicate import all_reduce_mean
from jdml.kernels.attention import splash
from jdml.kernels.attention.visible import Band
from jdml.train.saving.checkpointer import Checkpointer

X = np.ones(2, np.float32)


def error_of(function, *args):
    try:
        jax.eval_shape(function, *args)
    except Exception as error:
        return error
    pytest.fail("there was no error")


# Processes


def test_a_single_process_has_devices_and_no_connection():
    jax.devices()
    assert processes.has_opened_devices()
    state = processes.connection()
    assert (state.process_id, state.num_processes) == (0, 1)
    assert state.client is state.preemption_sync_manager is None


def test_a_known_cluster_stays_as_it_is():
    known = ("127.0.0.1:1", 2, 1, [0])
    assert processes.detect_cluster(known, "deactivate", 1) == known


@pytest.fixture(scope="module")
def client():
    """The client of a coordinator in this process."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        address = f"127.0.0.1:{free.getsockname()[1]}"
    service = _jax.get_distributed_runtime_service(address, 1)
    client = _jax.get_distributed_runtime_client(address, 0)
    client.connect()
    yield client
    client.shutdown()
    service.shutdown()


def test_the_cpus_get_gloo(client, monkeypatch):
    factories = {}
    monkeypatch.setattr(xla_bridge, "_backends", {})
    monkeypatch.setattr(xla_bridge, "_backend_factories", factories)
    monkeypatch.setattr(processes.connection(), "client", client)
    processes.use_gloo_on_loopback()
    assert factories["cpu"].factory().platform == "cpu"


# Calls


def test_a_compiled_program_takes_and_donates_the_leaves_of_its_state():
    def step(state, x):
        return jax.tree.map(lambda y: y + x, state), {"sum": (state["b"] * X).sum()}

    state = {"a": nnx.Param(jnp.zeros(2)), "b": jnp.ones(2)}
    on_leaves = calls.with_state_as_list(jax.jit(step, donate_argnums=0).lower(state, X).compile())
    leaves = jax.tree.leaves(state)
    for _ in range(2):  # the second call takes JAX's fast path
        before, (leaves, metrics) = leaves, on_leaves(leaves, X)
    np.testing.assert_array_equal(leaves, [[2, 2], [3, 3]])
    assert metrics == {"sum": 4}
    assert before[0].is_deleted()


# Kernels


def test_a_pullback_reads_the_given_results():
    pull_back = kernels.pullback_at(lambda x: [jax.lax.exp(x)], X, [5 * X])
    np.testing.assert_array_equal(pull_back([X])[0], 5 * X)


def test_cudnn_gets_another_name_for_a_while():
    cudnn = kernels.cudnn_module()
    with kernels.opaque_cudnn(lambda _: True):
        assert cudnn.get_custom_call_name(False, False, False).startswith("opaque_cudnn_")
    assert cudnn.get_custom_call_name(False, False, False).startswith("__cudnn$")


def test_splash_has_a_backward_pass_of_its_own():
    shapes = [(1, 1, 128, 128), (1, 1, 256, 128), (1, 1, 256, 128)]
    *arrays, log_sum = (np.ones(x, np.float32) for x in (*shapes, (1, 1, 128)))
    backward = splash.Kernel(Band(), 1.0, None).backward
    gradients = jax.eval_shape(backward, arrays, None, arrays[0], log_sum, arrays[0])
    assert [x.shape for x in gradients] == shapes


# Equations


def test_the_parameters_of_a_checkpoint_are_read_and_replaced():
    """Newer versions of JAX make it a high-level primitive."""
    (call,) = traced_equations(jax.checkpoint(jax.lax.sin), X)
    policy = jax.checkpoint_policies.dots_saveable
    assert equations.get_primitive_name(call) in ("remat2", "RematTraced")
    assert (
        equations.get_equation_params(equations.with_params(call, policy=policy))["policy"]
        is policy
    )


def test_printing_is_an_effect_and_a_collective_is_none():
    trace = jax.make_jaxpr(
        lambda x: jax.debug.print("{}", jax.lax.psum(x, "a")), axis_env=[("a", 2)]
    )
    assert list(map(equations.has_effects, trace(X).eqns)) == [False, True]


def test_the_softmax_of_jax_is_told_from_other_custom_derivatives():
    with jax.softmax_custom_jvp(True):
        calls = traced_equations(lambda x: jax.nn.softmax(jax.nn.relu(x)), X)
    assert list(map(equations.is_jax_softmax, calls)) == [False, True]


def test_a_checkpoint_that_is_written_by_hand_recomputes():
    jaxpr = jax.make_jaxpr(lambda x: jax.lax.sin(jax.lax.tanh(x)))(1.0).jaxpr
    call = equations.checkpoint_around(jaxpr, jaxpr.invars, jaxpr.eqns, jaxpr.outvars, True)
    function = core.jaxpr_as_fun(jaxpr.replace(eqns=[call]).with_consts([]))
    assert str(jax.make_jaxpr(jax.grad(lambda x: function(x)[0]))(1.0)).count("tanh") == 2


def test_calls_with_one_more_operand_get_the_parameters_that_jax_gives_them():
    @jax.jit
    def call(*xs):
        return sum(xs)

    def scan(*xs):
        return jax.lax.scan(lambda c, row: ([sum(xs) + c[0] + row[0]], []), [xs[0]], [X])

    def params(function, *xs):
        return {k: x for k, x in traced_equations(function, *xs)[0].params.items() if k != "jaxpr"}

    more = equations.params_of_call(*traced_equations(call, X), 1, [0])
    assert params(call, X) | more == params(call, X, X)
    more = equations.params_of_scan(*traced_equations(scan, X), 1, 1, 1)
    assert params(scan, X) | more == params(scan, X, X)


def test_rows_of_a_draw_are_those_of_jax():
    key, rows = jax.random.key(0), np.uint32([3, 1])
    draw = functools.partial(jax.random.bits, shape=(4, 3))
    (equation,) = traced_equations(draw, key)
    assert threefry.hashes_indices(key)
    found = jax.jit(lambda key: threefry.random_bits_for_rows(equation, key, (4, 3), {0: rows}))(
        key
    )
    np.testing.assert_array_equal(found, np.asarray(draw(key))[rows])


def test_nnx_takes_tracers_for_data():
    class Masked(nnx.Module):
        def __init__(self):
            self.mask = jnp.tril(jnp.ones((2, 2)))

    with modules.tracers_as_data():
        (mask,) = jax.eval_shape(lambda: jax.tree.leaves(Masked()))
    assert mask.shape == (2, 2)


def test_a_deleted_cache_is_created_again(tmp_path, monkeypatch):
    monkeypatch.setattr(compilation_cache, "get_executable_and_time", lambda *_: (None, None))
    processes.repair_cache_in(tmp_path / "deleted")
    jax.jit(lambda x: x + 1)(1)
    assert (tmp_path / "deleted").is_dir()


# Checkpoints


@pytest.mark.slow
def test_orbax_writes_and_reads_with_its_private_parts(tmp_path):
    mesh = jax.make_mesh((2, 2), ("a", "b"), axis_types=(AxisType.Auto,) * 2)
    state = {"x": np.arange(8), "keys": jax.random.split(jax.random.key(0, impl="rbg"))}
    state = jax.device_put(state, jax.NamedSharding(mesh, jax.P("a")))
    with Checkpointer(tmp_path) as checkpointer:
        checkpointer.save(1, state)
        checkpointer.save(2, state)
        restored = checkpointer.restore(state).state
    assert jax.tree.all(jax.tree.map(lambda a, b: (a == b).all(), restored, state))


def test_orbax_has_the_names_that_speed_up_checkpoints():
    store = checkpoints.ChunkWriter().metadata_store
    assert isinstance(checkpoints.make_first_process_store(), type(store))


def test_orbax_builds_the_spec_of_a_folder():
    spec = checkpoints.get_kvstore_spec_builder()("/run", "x", use_ocdbt=False)
    assert (spec["driver"], spec["path"].rstrip("/")) == ("file", "/run/x")


# Errors


def constrained(axis):
    return lambda x: jax.lax.with_sharding_constraint(x, jax.P(axis))


def resharded(x):
    return jax.sharding.reshard(x, jax.P("a"))


def on_workers(function):
    return jax.shard_map(function, in_specs=jax.P("a"), out_specs=jax.P("a"))


def update_if_finite(x):
    tx = optax.apply_if_finite(optax.trace(0.9), 1)
    return tx.update(x, tx.init(np.ones(x.shape, x.dtype)))[0]


def close_over_shards(x):
    x = resharded(x)
    return on_workers(lambda y: y + x.sum())(x)


def read_old_state(x):
    index, state = eqx.nn.make_with_state(eqx.nn.StateIndex)(x)
    state.set(index, x)
    return jax.tree.leaves(state)


FAILING = {
    Failure.CONSTRAINS_MAPPED_AXIS: on_workers(constrained("a")),
    Failure.BRANCHES_VARY_UNEQUALLY: on_workers(update_if_finite),
    Failure.BRANCH_OF_OPTAX: on_workers(update_if_finite),
    Failure.CLOSES_OVER_EXPLICIT: jax.sharding.explicit_axes(
        close_over_shards, in_sharding=jax.P()
    ),
    Failure.OLD_EQUINOX_STATE: read_old_state,
    Failure.NEEDS_EXPLICIT_AXES: resharded,
    Failure.AXIS_NOT_FREE: constrained("embed"),
    Failure.CONSTRAINS_VMAPPED_AXIS: jax.vmap(constrained("a"), spmd_axis_name="a"),
    Failure.TRACED_STATIC_ARGUMENT: jax.jit(lambda x: x, static_argnums=0),
}


@pytest.mark.parametrize("failure", FAILING, ids=lambda x: x.name)
def test_an_error_of_tracing_is_recognized(failure):
    with jax.set_mesh(jax.make_mesh((2,), ("a",), axis_types=(AxisType.Auto,))):
        error = error_of(lambda x: FAILING[failure](x), np.ones((4, 4), np.float32))
    assert failure.matches(error), error
    assert not failure.matches(error_of(lambda x: x.reshape(3), X))


def test_the_place_of_a_branch_is_found():
    error = error_of(lambda x: jax.lax.cond(x[0] > 0, lambda: x, lambda: x[0]), X)
    assert errors.place_of_branch(error).startswith(f" at {__file__}:")


def test_a_deadline_is_recognized(client):
    with pytest.raises(jax.errors.JaxRuntimeError) as raised:
        client.blocking_key_value_get_bytes("missing", 1)
    assert Failure.DEADLINE.matches(raised.value)


def test_a_lack_of_memory_is_recognized():
    with pytest.raises(jax.errors.JaxRuntimeError) as raised:
        jnp.zeros((2**26, 2**26), jnp.int8).block_until_ready()  # more than any address space
    assert Failure.EXHAUSTED.matches(raised.value)
    assert Failure.ALLOCATION.matches(raised.value)


@pytest.mark.parametrize("collective", [jax.lax.psum, all_reduce_mean])
def test_an_unbound_axis_is_told_from_a_misspelled_variable(collective):
    error = error_of(lambda x: collective(x, "a"), X)
    assert errors.is_of_unbound_axis(error)
    assert errors.unbound_axis(error) == "a"
    assert not errors.is_of_unbound_axis(error_of(lambda: misspelled))  # noqa: F821


@pytest.mark.parametrize("axis_type", [AxisType.Auto, AxisType.Explicit])
@pytest.mark.parametrize("x64", [False, True])
def test_host_values_are_placed_as_by_device_put(axis_type, x64):
    mesh = jax.make_mesh((2, 2), ("a", "b"), axis_types=(axis_type,) * 2)
    matrix = np.arange(16).reshape(4, 4)
    values = [matrix, matrix.T / 3, matrix > 3, matrix[:0], np.array(2.0, np.float16), 3, 0.1]
    values += [True, np.int64(3), np.float64(0.1), matrix.astype(jnp.bfloat16)]
    specs = [jax.P("b"), jax.P("a", "b"), jax.P(None, ("b", "a")), *[jax.P()] * 8]
    shardings = [jax.NamedSharding(mesh, spec) for spec in specs]
    assert all(map(host_arrays.is_host_value, values))
    with jax.enable_x64(x64), jax.transfer_guard("disallow"):
        placed = host_arrays.put_host_values(values, shardings)
        by_jax = jax.device_put(values, shardings)
    for array, expected in zip(placed, by_jax, strict=True):
        assert jax.typeof(array) == jax.typeof(expected)
        assert (array.sharding, array.committed) == (expected.sharding, True)
        np.testing.assert_array_equal(array, expected, strict=True)


def test_a_jaxpr_takes_other_results():
    jaxpr = jax.make_jaxpr(lambda x: -x)(1.0).jaxpr
    both = with_results(jaxpr, [*jaxpr.invars, *jaxpr.outvars])
    assert jax.core.eval_jaxpr(both, (), 2.0) == [2, -2]
