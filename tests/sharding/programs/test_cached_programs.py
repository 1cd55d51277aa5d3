"""A program gives the same result when the compilation cache already has it."""

from unittest import mock

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.sharding import PartitionSpec as P

from jdml.sharding import make_mesh


def gather(flag, x):
    return jax.lax.all_gather(x, "data")


def gather_in_branch(flag, x):
    return jax.lax.cond(flag, lambda: gather(flag, x), lambda: jnp.stack([x, x]))


def gather_in_loop(flag, x):
    start = (flag, jnp.stack([x, x]))
    return jax.lax.while_loop(lambda c: c[0], lambda c: (~c[0], gather(flag, c[1][0])), start)[1]


@pytest.mark.slow
@pytest.mark.parametrize("exchange", [gather, gather_in_branch, gather_in_loop])
def test_a_cached_program_keeps_the_order_of_its_collectives(exchange):
    mesh = make_mesh({"data": 2}, devices=jax.devices()[:2])
    # With so many independent collectives, XLA gives them to several threads if it may.
    arrays = list(np.random.default_rng(0).random((24, 2048), np.float32))

    def compile_anew():
        @jax.shard_map(mesh=mesh, in_specs=(P(), P("data")), out_specs=P(), check_vma=False)
        def exchange_all(flag, xs):
            return [exchange(flag, x).ravel() for x in xs]

        return jax.jit(exchange_all).lower(True, arrays).compile()

    compile_anew()
    jax.monitoring.register_event_listener(listener := mock.Mock())
    try:
        program = compile_anew()
    finally:
        jax.monitoring.unregister_event_listener(listener)

    assert mock.call("/jax/compilation_cache/cache_hits") in listener.mock_calls
    for _ in range(20):
        np.testing.assert_array_equal(program(True, arrays), arrays)
