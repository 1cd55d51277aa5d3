"""The exchanges for CPU processes, on simulated devices; ``collectives/worker.py`` uses Gloo."""

import collections

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.sharding import PartitionSpec as P

from jdml.aggregate import average_params
from jdml.communicate import (
    all_gather,
    all_reduce_mean,
    error_feedback,
    reduce_scatter_mean,
    transport,
)
from jdml.communicate.codecs import int4, int8, one_bit
from jdml.communicate.transport import gather_rows, permute, scatter_rows, scatter_to_others
from jdml.sharding import collectives, make_mesh
from jdml.step.build.gradients.worker_weighting import average_worker_metrics


@pytest.fixture
def as_between_processes(monkeypatch):
    """Calling it makes later programs take the path of long messages between processes."""

    def switch():
        monkeypatch.setattr(transport, "between_processes", lambda: True)
        monkeypatch.setattr(transport, "BYTES_PER_ROUND_TRIP", 1)

    return switch


def run(f, x, shape, check_vma=True):
    """The bits of every worker's ``f(x[worker])``, and the collectives of the program."""
    mesh = make_mesh(shape, devices=jax.devices()[: len(x)])
    spec = P(mesh.axis_names)
    body = lambda x: jax.tree.map(lambda y: y[None], f(x[0]))  # noqa: E731
    mapped = jax.shard_map(body, mesh=mesh, in_specs=spec, out_specs=spec, check_vma=check_vma)
    compiled = jax.jit(mapped).lower(x).compile()
    bits = [np.asarray(y).tobytes() for y in jax.tree.leaves(compiled(x))]
    return bits, collectives(compiled, mesh)


def sent(found):
    return sum(c.sent_bytes for c in found)


def arrays_sent(found):
    """XLA may combine all-reduces, but Gloo sends each array by itself."""
    return sum(len(c.operand_bytes) for c in found)


def swapped(x, axis="data"):
    return permute(x, axis, [(0, 1), (1, 0)])


@pytest.mark.parametrize("num_workers", range(3, 13))
def test_in_cycles_all_send_to_all_equally_often_and_no_two_to_each_other(num_workers):
    workers, rounds = np.arange(num_workers), transport.cycles(num_workers)
    for receivers in rounds:
        assert sorted(receivers) == list(workers)
        assert not np.any(receivers[receivers] == workers)
    messages = collections.Counter(pair for receivers in rounds for pair in enumerate(receivers))
    assert len(messages) == num_workers * (num_workers - 1)
    assert set(messages.values()) == {2 - num_workers % 2}


@pytest.mark.each_value
@pytest.mark.quick("2-float32", "4-uint8")
@pytest.mark.parametrize("dtype", ["uint8", "float32"])
@pytest.mark.parametrize("num_workers", [2, 3, 4, 6])
def test_any_bits_arrive_as_with_jax_and_with_as_many_bytes(
    as_between_processes, num_workers, dtype
):
    x = np.random.default_rng(0).integers(0, 256, (num_workers, num_workers, 3, 64), np.uint8)
    x[..., 0, :8] = [255, 255, 255, 127, 0, 0, 0, 128]  # as f32: a NaN and -0
    x, shape = x.view(dtype), {"data": num_workers}

    def f(x):
        # The arguments differ, so that XLA cannot share a collective among the results.
        moved = (
            scatter_rows(x, "data"),
            scatter_to_others(x[1:, 1:], "data"),
            gather_rows(x, "data"),
        )
        return (*moved, swapped(x[:, :2])) if num_workers == 2 else moved

    expected, plain = run(f, x, shape)
    as_between_processes()
    got, duplex = run(f, x, shape)
    assert got == expected
    assert sent(duplex) == sent(plain)
    kinds = {"all-reduce"} if num_workers == 2 else {"collective-permute", "all-gather"}
    assert {c.kind for c in duplex} == kinds


@pytest.mark.slow
@pytest.mark.parametrize(
    ("shape", "axis", "check_vma", "codec"),
    [
        ({"data": 2}, "data", False, int8()),
        ({"data": 3}, "data", True, one_bit()),
        ({"data": 2, "model": 2}, "data", True, int8()),
        ({"a": 2, "b": 2}, ("b", "a"), True, int4(rounding="stochastic")),
    ],
)
def test_collectives_give_the_same_bits(as_between_processes, shape, axis, check_vma, codec):
    size = np.prod(list(shape.values()))
    x = np.random.default_rng(0).standard_normal((size, 12, 1024), np.float32)

    def f(x):
        feedback = {"codec": error_feedback(codec), "key": jax.random.key(0), "residual": x / 8}
        return [
            all_reduce_mean(x, axis, **feedback),
            reduce_scatter_mean(x, axis, **feedback),
            # Positive whole numbers have the same sum in any order, and no zeros with a sign.
            reduce_scatter_mean(jnp.round(8 * x + 99), axis),
            all_gather(x.astype(jnp.bfloat16), axis),
        ]

    expected, _ = run(f, x, shape, check_vma)
    as_between_processes()
    got, duplex = run(f, x, shape, check_vma)
    assert got == expected
    assert not {"all-to-all", "reduce-scatter"} & {c.kind for c in duplex}


@pytest.mark.quick("2")
@pytest.mark.parametrize("num_workers", [2, 4])
def test_gradients_pass_as_through_jax(as_between_processes, num_workers):
    x = np.random.default_rng(0).integers(-9, 9, (num_workers, num_workers, 8)).astype(np.float32)

    def loss(x):
        moved = scatter_rows(x, "data") + 2 * swapped(x) + gather_rows(x[:1], "data") ** 2
        return jnp.sum(moved * x)

    expected, _ = run(jax.grad(loss), x, {"data": num_workers})
    as_between_processes()
    assert run(jax.grad(loss), x, {"data": num_workers})[0] == expected


@pytest.mark.parametrize(("num_workers", "least"), [(2, 1 << 16), (3, 1 << 16), (4, 5 << 16)])
def test_short_messages_take_no_further_round_trips(monkeypatch, num_workers, least):
    mesh = make_mesh({"data": num_workers}, devices=jax.devices()[:num_workers])

    def by_jax(length):
        body = lambda x: scatter_rows(x, "data")  # noqa: E731
        mapped = jax.shard_map(body, mesh=mesh, in_specs=P("data"), out_specs=P("data"))
        rows = jax.ShapeDtypeStruct((num_workers**2, length), jnp.uint8)
        return "all_to_all" in str(jax.make_jaxpr(mapped)(rows))

    assert by_jax(least)  # in one process
    monkeypatch.setattr(transport, "between_processes", lambda: True)
    assert by_jax(least - 2)
    assert not by_jax(least)


@pytest.mark.slow
def test_an_exact_round_of_local_steps_is_one_message(as_between_processes):
    tx = average_params("data", every=2)

    def second_step(x):
        params = {"a": x[: 1 << 16], "b": x[1 << 16 : -8].reshape(256, -1), "c": x[-8:]}
        return tx.update(params, tx.init(params)._replace(steps=jnp.int32(1)), params)[0]

    x = np.random.default_rng(0).normal(size=(2, (1 << 17) + 8)).astype(np.float32)
    expected, apart = run(second_step, x, {"data": 2})
    as_between_processes()
    bits, joined = run(second_step, x, {"data": 2})
    assert (arrays_sent(apart), arrays_sent(joined)) == (3, 1)
    assert (bits, sent(joined)) == (expected, sent(apart))


def test_the_loss_and_the_scalar_metrics_are_one_message(as_between_processes):
    mesh = make_mesh({"data": 2}, devices=jax.devices()[:2])
    x = jax.device_put(np.float32([[1, 2], [3, 6]]), jax.NamedSharding(mesh, P("data")))
    as_between_processes()
    means = jax.jit(lambda x: average_worker_metrics(x[:, 0], {"row": x, "scalar": x[:, 1]}))
    compiled = means.lower(x).compile()
    np.testing.assert_equal(jax.device_get(compiled(x)), (2, {"row": [2, 4], "scalar": 4}, None))
    assert arrays_sent(collectives(compiled, mesh)) == 2
