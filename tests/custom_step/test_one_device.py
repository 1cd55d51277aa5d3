"""Custom steps of several kinds give one device's result, with their state and work sharded."""

import functools
import linecache
import re

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jdml
from jdml.communicate.codecs import int8, qsgd
from jdml.compiler.gradient_passes.auto_sharding.traffic import total_bytes
from jdml.sharding import collectives
from tests.aggregate.methods import METHODS
from tests.custom_step import worker_programs
from tests.custom_step.programs import (
    BATCH,
    PROGRAMS,
    WIDTH,
    arrays_of,
    assert_close,
    gan,
    layers,
    mlp,
    normal,
    regression,
    run,
    run_on_one_device,
    run_with_jdml,
)
from tests.support.sharded import assert_split, assert_work_split

OPTIONS = {
    "three-axes": {"mesh": {"data": 2, "fsdp": 2, "model": 2}, "donate_argnums": (0, 1)},
    "micro-batches": {"mesh": {"data": 2, "fsdp": 2}, "accumulate": 2, "remat": "full"},
}
expected_of = functools.cache(run_on_one_device)


def compile_step(step, make_program, results):
    return step.lower(*results[:-1], *make_program(None).data).compile()


@pytest.mark.core
@pytest.mark.quick("regression-micro-batches", "linen_convnet-three-axes", "gan-three-axes")
@pytest.mark.parametrize("options", OPTIONS)
@pytest.mark.parametrize("name", PROGRAMS)
def test_a_step_gives_the_result_of_one_device(name, options):
    program, options = PROGRAMS[name], OPTIONS[options]
    if name == "linen_convnet" and "accumulate" in options:
        with pytest.raises(ValueError, match="accumulate=2 would change the result of the loss at"):
            run_with_jdml(program, **options)
        return
    step, results = run_with_jdml(program, **options)
    assert_close(results, expected_of(program))
    for x in arrays_of(results).values():  # also moments, averages and targets
        if x.size >= WIDTH**2:
            assert_split(x, "fsdp")
    assert_work_split(compile_step(step, program, results), step.mesh)


@pytest.mark.slow
def test_a_generator_computes_only_its_share_on_a_planned_mesh():
    step, results = run_with_jdml(gan, optax.sgd(0.05))
    plain = gan(jax.value_and_grad, optax.sgd(0.05))
    key, real = plain.data[0], jax.ShapeDtypeStruct((4096, WIDTH), "float32")
    whole = jax.jit(plain.step).lower(*plain.create(), key, real).compile()
    share = step.lower(*results[:-1], key, real).compile()
    assert step.mesh.shape["data"] == 8
    assert share.cost_analysis()["flops"] <= 1.1 * whole.cost_analysis()["flops"] / 8


@pytest.mark.quick("regression-data")
@pytest.mark.core
@pytest.mark.each_value
@pytest.mark.parametrize(
    "options", [{"mesh": {"data": 4}}, OPTIONS["micro-batches"]], ids=["data", "fsdp"]
)
@pytest.mark.parametrize(
    "name", ["regression", "nnx_decoder", "gan", "shuffled_epoch", "recurrent"]
)
def test_int8_sends_a_quarter_of_the_bytes(name, options):
    program = PROGRAMS[name]
    step, results = run_with_jdml(program, codec=int8(), **options)
    assert_close(results, expected_of(program), 3e-2)  # two roundings to 8 bits, of about 1 % each
    sent = [
        x for x in collectives(compile_step(step, program, results), step.mesh) if "data" in x.axes
    ]
    moments = (x for path, x in arrays_of(results).items() if "trace" in path)
    gradient_bytes = sum(x.addressable_data(0).nbytes for x in moments)
    num_updates = 2 if name == "shuffled_epoch" else 1
    exact = num_updates * gradient_bytes * 2 * (1 - 1 / step.mesh.shape["data"])
    # Shuffling sends the examples, too.
    assert total_bytes(sent) <= (0.8 if name == "shuffled_epoch" else 0.3) * exact


def test_admm_equals_workers_that_take_turns_on_one_device():
    admm = METHODS["consensus_admm"]
    tx = admm.make(worker_programs.SGD)
    step, state = worker_programs.start(tx, {"data": 2}, worker_programs.with_nnx)
    _, optimizer = state = worker_programs.train(step, state, range(6))
    gradient = worker_programs.numpy_gradient(2)
    models = admm.reference(gradient, worker_programs.NUMPY_SGD, worker_programs.WEIGHTS, 2, 6)
    worker_programs.assert_weights(state, worker_programs.stack(models))
    z = [x[0] for x in worker_programs.matrices(optimizer.opt_state.z)]
    worker_programs.assert_weights(step.consensus(state), z, 0)


@pytest.mark.slow
def test_a_random_codec_rounds_differently_for_each_loss():
    def gradient(w, x, shift):
        return jdml.grad(lambda w: jnp.mean((x @ w) ** 2) + shift)(w)

    step, arguments = jdml.jit(gradient, codec=qsgd(7)), (normal(16, 16), normal(BATCH, 16))
    errors = np.array([step(*arguments, float(i)) for i in range(16)]) - gradient(*arguments, 0.0)
    assert 0 < np.linalg.norm(errors.mean(0)) < 0.4 * np.linalg.norm(errors[0])  # 1 / sqrt(16)


def test_precision_applies_to_the_loss_and_not_to_the_optimizer():
    muon = optax.contrib.muon(0.01)
    step, results = run_with_jdml(regression, muon, 1, precision="bfloat16", mesh={"fsdp": 2})
    text = step.lower(*results[:-1], *regression(None).data).as_text()
    matmuls = [x for x in text.splitlines() if "dot_general" in x]
    assert sum("bf16" in x for x in matmuls) == 5 < len(matmuls)  # two forward, three backward
    assert np.isclose(results[-1], expected_of(regression, 1)[-1], rtol=1e-2)  # 8 bits


@pytest.mark.slow
@pytest.mark.parametrize("name", ["regression", "linen_convnet", "gan", "actor_critic"])
def test_a_plain_gradient_is_sharded_and_told_what_it_misses(name, capsys):
    program = PROGRAMS[name](jax.value_and_grad)
    step = jdml.jit(program.step, {"fsdp": 2, "model": 2})
    results = run(step, jax.jit(program.create)(), program.data)
    assert_close(results, expected_of(PROGRAMS[name]))
    assert all(not x.is_fully_replicated for x in arrays_of(results).values() if x.size >= WIDTH**2)
    message = re.search(r"gradient at (\S+):(\d+).* need jdml.value_and", capsys.readouterr().out)
    assert "value_and_grad(" in linecache.getline(message[1], int(message[2]))


def error(w, x):
    return jnp.mean(mlp(w, x) ** 2)


def reversed_by(factor, x):
    identity = jax.custom_vjp(lambda x: x)
    identity.defvjp(lambda x: (x, None), lambda _, g: (-factor * g,))
    return identity(x)


def adapted(grad, w, x):
    return optax.tree.sub(w, grad(error)(w, x))


def per_device(grad, w, x):
    mesh = jdml.make_mesh({"data": 2, "fsdp": 2, "model": 1}, devices=jax.devices()[:4])
    return jax.shard_map(
        grad(error), mesh=mesh, in_specs=(jax.P(), jax.P("data")), out_specs=jax.P()
    )(w, x)


NESTED = {
    "per example": lambda grad, w, x: jax.vmap(grad(error), (None, 0))(w, x),
    "mapped scan": lambda grad, w, x: jax.vmap(
        lambda xs: jax.lax.scan(lambda w, x: (adapted(grad, w, x), ()), w, xs)[0]
    )(x.reshape(2, 2, -1, 16)),
    "meta-learning": lambda grad, w, x: grad(lambda w: error(adapted(grad, w, x), x))(w),
    "below jax.grad": lambda grad, w, x: jax.grad(jax.jit(lambda w: error(adapted(grad, w, x), x)))(
        w
    ),
    "adversarial": lambda grad, w, x: adapted(grad, w, x + grad(error, 1)(w, x)),
    "cond": lambda grad, w, x: jax.lax.cond(x.std() > 0, lambda: adapted(grad, w, x), lambda: w),
    "jit twice": lambda grad, w, x: (f := jax.jit(functools.partial(adapted, grad)))(f(w, x), x),
    "custom rule": lambda grad, w, x: grad(lambda w: reversed_by(2.0, error(w, x)))(w),
    "rule with a closure": lambda grad, w, x: grad(lambda w, c: reversed_by(c, error(w, x)))(
        w, x.std()
    ),
    "returns its inputs": lambda grad, w, x: grad(
        lambda w: ((loss := error(w[:1], x)), (w, x, loss, 1.0)), has_aux=True
    )(w),
    "callback": lambda grad, w, x: grad(
        lambda w: [jax.debug.callback(lambda _: None, x.sum()), error(w, x)][1]
    )(w),
    "shard_map": per_device,
}


@pytest.mark.slow
@pytest.mark.parametrize("name", NESTED)
def test_gradients_compose_with_jax_transformations(name):
    function, arguments = NESTED[name], (layers(16, 16, 4), normal(BATCH, 16))
    step = jdml.jit(functools.partial(function, jdml.grad), {"data": 2, "fsdp": 2})
    assert_close(step(*arguments), jax.jit(functools.partial(function, jax.grad))(*arguments))
