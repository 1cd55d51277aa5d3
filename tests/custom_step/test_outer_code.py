"""Code around a loss, and a step without one, fit in memory and keep one device's results."""

import functools
import re

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import jdml
from tests.custom_step import outer_programs as programs
from tests.custom_step.outer_programs import LOGITS_BYTES, STUDENT, TEACHER, TOKENS
from tests.custom_step.programs import assert_close, normal


def check(program, tokens=TOKENS, **options):
    step = jdml.jit(functools.partial(program, jdml.grad), **options)
    plain = jax.jit(functools.partial(program, jax.grad))
    assert_close(step(STUDENT, TEACHER, tokens), plain(STUDENT, TEACHER, tokens))
    return step


@pytest.mark.quick("distillation-chunks")
@pytest.mark.parametrize("shape", [(32, 16), (2, 256)], ids=["micro-batches", "chunks"])
@pytest.mark.parametrize("program", programs.FITTING)
def test_a_step_needs_less_memory_than_its_logits(program, shape):
    check(program, TOKENS.reshape(shape), mesh={"data": 2}, memory=0.99 * LOGITS_BYTES / 2)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("program", "moves"),
    [(programs.constrained_teacher, True), (programs.constrained_student, False)],
)
def test_a_step_may_have_constraints_for_a_planned_mesh(program, moves):
    step = check(program, rules=jdml.sharding.Rules(), devices=jax.devices()[:2])
    assert ("gets no micro-batches" not in str(step.explain())) == moves


@pytest.mark.slow
@pytest.mark.parametrize("program", programs.STAYING)
def test_a_teacher_that_cannot_move_leaves_the_loss_its_micro_batches(program):
    step = check(program, mesh={"data": 2}, accumulate=2)
    assert "gets no micro-batches or chunks, because" in str(step.explain())


@pytest.mark.slow
@pytest.mark.parametrize("is_in_loop", [False, True])
def test_a_policy_equals_its_reference_in_bfloat16(is_in_loop):
    def step(policy, reference, tokens):
        baseline = programs.logits(reference, tokens)

        def loss_fn(policy):
            return jnp.abs(programs.logits(policy, tokens) - baseline).max()

        def differentiate(_):
            return jdml.value_and_grad(loss_fn)(policy)[0]

        return jax.lax.map(differentiate, jnp.zeros(2)) if is_in_loop else differentiate(None)

    assert not jdml.jit(step, {"data": 1}, precision="bfloat16")(STUDENT, STUDENT, TOKENS).any()


def run_mlp(weights, x):
    return jnp.tanh(x @ weights[0]) @ weights[1]


def simulate(weights, x):
    return jax.lax.scan(lambda x, _: (jnp.sin(x @ weights[0]), None), x, length=3)[0]


def run_scanned(weights, x):
    return jax.lax.scan(lambda x, w: (jnp.tanh(x @ w), None), x, weights)[0]


def predict(w, x):
    return x @ w


# The targets from two arguments of weights, and the number of their products that are rounded.
TARGETS = {
    "lone": (lambda a, b, x: x @ a[0], 0),
    "linear chain": (lambda a, b, x: x @ a[0] @ a[1] + x @ b[0], 0),
    "repeated": (lambda a, b, x: simulate(a, x), 0),
    "network": (lambda a, b, x: run_mlp(a, x), 2),
    "two arguments": (lambda a, b, x: run_mlp((a[0], b[0]), x), 2),
    "scanned network": (lambda a, b, x: run_scanned(b, x), 1),
    "network with a head": (lambda a, b, x: run_mlp(a, x) @ a[2], 3),
    "network between simulators": (lambda a, b, x: run_mlp(a, x @ b[0]) @ b[1], 2),
    "copy of the model": (lambda a, b, x: predict(a[0], x), 1),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", TARGETS)
def test_precision_rounds_networks_outside_of_the_loss_but_no_lone_product(name):
    make_targets, num_rounded = TARGETS[name]

    def step(w, a, b, x):
        targets = make_targets(a, b, x)
        return jdml.value_and_grad(lambda w: ((predict(w, x) - targets) ** 2).mean())(w)

    w = normal(8, 8)
    lowered = jdml.jit(step, {"data": 2}, precision="bfloat16").lower(
        w, [w] * 3, np.stack([w] * 2), normal(6, 8)
    )
    products = re.findall(r"dot_general.*-> tensor<.*x(\w+)>", lowered.as_text())
    assert products.count("bf16") == num_rounded + 2  # with the loss's product and its transpose


@pytest.mark.slow
@pytest.mark.parametrize("prints_in_loss", [False, True])
def test_side_effects_run_once_and_in_order(prints_in_loss):
    seen = []

    def report(value):
        jax.debug.callback(seen.append, jnp.float32(value), ordered=True)

    def loss_fn(student, tokens, targets):
        if prints_in_loss:
            report(2)
        return programs.imitate(student, tokens, targets)

    def program(grad, student, teacher, tokens):
        targets = programs.logits(teacher, tokens)
        report(targets.max())
        report(1)
        return grad(loss_fn)(student, tokens, targets)

    check(program, mesh={"data": 1}, accumulate=2)
    jax.effects_barrier()
    assert len(seen) == (6 if prints_in_loss else 4)
    np.testing.assert_allclose(*np.reshape(seen, (2, -1)), rtol=1e-5)


def encoded_frames(grad, student, teacher, videos):
    frames = (videos @ teacher).reshape(-1, 8, 8, 1)
    return grad(convolve)(student, frames)


def evaluated_frames(grad, student, teacher, videos):
    return convolve(student, videos.reshape(-1, 8, 8, 1))


def convolve(kernel, frames):
    dims = ("NHWC", "HWIO", "NHWC")
    features = jax.lax.conv_general_dilated(frames, kernel, (1, 1), "SAME", dimension_numbers=dims)
    return jnp.cos(features.cumsum(1)).mean()  # XLA cannot fuse this into the convolution.


@pytest.mark.slow
@pytest.mark.parametrize("mesh", [None, {"data": 2}], ids=["planned", "given"])
@pytest.mark.parametrize("program", [encoded_frames, evaluated_frames])
def test_micro_batches_can_divide_the_frames_of_a_video(program, mesh):
    arguments = normal(3, 3, 1, 64) / 3, normal(64, 64) / 8, normal(2, 128, 64)
    step = jdml.jit(
        functools.partial(program, jdml.grad), mesh, devices=jax.devices()[:2], memory=7e5
    )
    assert_close([step(*arguments)], [program(jax.grad, *arguments)])
    assert re.search(r"\d micro-batches", str(step.explain()))
