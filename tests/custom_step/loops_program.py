"""Ordinary loops in two processes with two devices each; ``test_processes.py`` starts it."""

import sys

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import Mesh

import jdml
from jdml.aggregate import consensus_admm, mean_gradients
from jdml.sharding import global_batch, jit_step, to_host
from jdml.train import Checkpointer
from tests.custom_step.programs import SGD, assert_close, normal, update

jax.config.update("jax_num_cpu_devices", 2)
rank, _ = jdml.initialize()
DATA = {"data": 4}
X = normal(16, 8)  # A process's batch size equals the weights' width.
TEACHER = normal(8, 8, seed=1)
STUDENT = normal(8, 8, seed=2)


def own(x):
    return np.array_split(x, 2)[rank]


def distill(w, x, targets, grad=jdml.grad):
    return w - grad(lambda w: jnp.mean((x @ w - targets) ** 2))(w)


def results_go_into_the_next_step_for_any_batch_size():
    teach = jdml.jit(lambda w, x: x @ w, DATA, host_batch="local")
    step = jdml.jit(distill, DATA)
    manual = jit_step(distill, DATA, host_batch="local")
    # 8 is also the local size of a full batch, and 1 leaves a process without examples.
    for size in (16, 6, 15, 8, 1, 16):
        x = X[:size]
        expected = distill(STUDENT, x, x @ TEACHER, jax.grad)
        targets = teach(TEACHER, own(x))
        assert_close([to_host(step(STUDENT, own(x), targets))], [expected])
        assert_close([to_host(manual(STUDENT, own(x), targets))], [expected])
    reversed_mesh = Mesh(teach.mesh.devices.ravel()[::-1], ("data",))
    stepped = jdml.jit(distill, reversed_mesh)(STUDENT, own(X), targets)
    assert_close([to_host(stepped)], [expected])


def a_carry_may_start_local_or_global():
    def cell(w, carry, x):
        return distill(w, x, carry), jnp.tanh(x @ w + carry)

    expected = cell(*cell(STUDENT, 0 * X, X), X)
    for uses_init in (False, True):
        step = jdml.jit(cell, DATA, host_batch="local")
        state = STUDENT, own(0 * X)
        if uses_init:
            state = step.init(lambda: (STUDENT, jnp.zeros(X.shape)), own(X))
        assert_close(to_host(step(*step(*state, own(X)), own(X))), expected)


def only_one_process_may_take_the_fast_path():
    step = jdml.jit(distill, DATA, host_batch="local")
    w = expected = STUDENT
    # Process 0 keeps its 8 examples when the batch shrinks, and process 1 changes their class.
    for size, convert in [(16, np.asarray)] * 3 + [(16, jnp.asarray), (15, np.asarray)] * 2:
        x = X[:size] / 4
        local = convert(own(x)) if rank else own(x)
        w = step(w, local, own(x @ TEACHER))
        expected = distill(expected, x, x @ TEACHER, jax.grad)
        assert_close([to_host(w)], [expected])


def another_data_flow_is_refused():
    def total(w, batch):
        first, second = ("a", "b") if rank else ("b", "a")
        return (batch[first] @ w).sum() + (batch[second] @ w).sum()

    with pytest.raises(ValueError, match=r"different programs .* PYTHONHASHSEED"):
        jdml.jit(total, DATA)(STUDENT, {"a": X, "b": X})


def one_process_logs_and_all_save(folder, tx, place):
    @jdml.jit(mesh=DATA, workers="data", host_batch="local")
    def step(w, opt_state, scale, count, x):
        loss, grads = jdml.value_and_grad(lambda w: scale * jnp.mean((x @ w) ** 2))(w)
        return loss, *update(w, opt_state, grads, tx), scale / 2, count + 1

    batch = place(own(X))
    state = step.init(lambda: (STUDENT, tx.init(STUDENT), jnp.ones(()), jnp.int32(0)), batch)
    if rank == 0:  # The processes call the step from different lines.
        losses, *state = step(*state, batch)
        assert losses.is_fully_replicated
        np.testing.assert_allclose(losses.mean(), np.mean((X @ STUDENT) ** 2), rtol=1e-5)
    else:
        _, *state = step(*state, batch)

    saved = {"state": state, "key": jax.random.key(3), "rate": 0.5, "seen": np.arange(2)}
    with Checkpointer(folder) as saver:
        saver.save(state[-1], saved)
        saver.save(1, saved)
        restored, _, number = saver.restore(saved | {"key": jax.random.key(0), "rate": 0.0})
        assert number == 1
        assert restored["key"] == saved["key"]
        assert restored["rate"] == 0.5
        with pytest.raises(ValueError, match="different values of 'key'"):
            saver.save(2, saved | {"key": jax.random.key(rank)})
        with pytest.raises(ValueError, match="different values of 'rate'"):
            saver.save(2, saved | {"rate": 0.5 + 1e-12 * rank})
        assert saver.steps() == [1]


results_go_into_the_next_step_for_any_batch_size()
a_carry_may_start_local_or_global()
only_one_process_may_take_the_fast_path()
another_data_flow_is_refused()
one_process_logs_and_all_save(f"{sys.argv[1]}/admm", consensus_admm(SGD, "data"), lambda x: x)
synchronous = optax.chain(mean_gradients("data"), SGD)
one_process_logs_and_all_save(f"{sys.argv[1]}/mean", synchronous, lambda x: global_batch(x, DATA))
