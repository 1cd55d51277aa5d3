"""``explain`` of both entry points names the largest loss of time, with a remedy for this plan.

The steps are compiled for CPUs, and priced as if they were for GPUs.
"""

import math
from types import SimpleNamespace

import jax
import jax.numpy as jnp
import optax
import pytest
from rich.console import Console

import jdml
from jdml.compiler.costs.chips.hardware import CHIPS
from jdml.compiler.costs.schedule.step_time import Communication, Kernel, StepTime
from jdml.compiler.reports import step_time
from jdml.train.task import plan_messages

WIDTH = 2048


def create():
    return [jnp.zeros((WIDTH, WIDTH)) for _ in range(6)]


def mean_loss(weights, x):
    for up, down in zip(weights[::2], weights[1::2], strict=True):
        x = x + jnp.tanh(x @ up) @ down
    return jnp.mean(x**2)


def root_loss(weights, x):
    return jnp.sqrt(mean_loss(weights, x))


def explain(entry, loss_fn, num_examples, **options):
    """Returns the report's lines on the time."""
    batch = jax.ShapeDtypeStruct((num_examples, WIDTH), jnp.float32)
    options = {"mesh": {"data": 2}, "memory": 1e12, "console": Console(quiet=True)} | options
    options["devices"] = jax.devices()[:2]
    if entry == "trainer":
        report = jdml.Trainer(create, loss_fn, optax.sgd(0.1), batch, **options).explain()
    else:
        step = jdml.jit(lambda weights, x: jdml.value_and_grad(loss_fn)(weights, x), **options)
        report = step.explain(jax.eval_shape(create), batch)
    return [x for x in report.lines if "estimated" in x or x.startswith("the estimate")]


@pytest.fixture
def as_gpus(monkeypatch):
    monkeypatch.setattr("jdml.step.explain.can_estimate", lambda device: True)
    monkeypatch.setattr(plan_messages, "can_estimate", lambda device: True)


@pytest.mark.slow
@pytest.mark.usefixtures("as_gpus")
@pytest.mark.parametrize(
    ("entry", "loss_fn", "num_examples", "options", "cause", "remedy"),
    [
        ("trainer", mean_loss, 8, {}, "waiting for communication over data", "more examples"),
        ("jit", mean_loss, 2**17, {}, "matmuls in float32", "precision='bfloat16'"),
        ("trainer", mean_loss, 2**17, {"remat": "full"}, "recomputation", "remat='auto'"),
        ("jit", root_loss, 2**17, {"accumulate": 2}, "second forward pass", "accumulate='auto'"),
    ],
    ids=["waiting", "float32", "remat", "second-pass"],
)
def test_the_largest_loss_has_its_remedy(entry, loss_fn, num_examples, options, cause, remedy):
    if options:
        options = options | {"precision": "bfloat16"}
    parts, loss = explain(entry, loss_fn, num_examples, **options)
    assert parts.startswith("estimated step time")
    assert cause in loss
    assert remedy in loss


@pytest.mark.slow
def test_a_trainer_has_no_estimate_on_cpus_or_if_other_processes_would_have_to_compile(
    monkeypatch, request
):
    assert explain("trainer", mean_loss, 8) == []
    request.getfixturevalue("as_gpus")
    monkeypatch.setattr(plan_messages, "spans_all_processes", lambda mesh: True)
    assert explain("trainer", mean_loss, 8)[0].startswith(
        "estimated"
    )  # The search has compiled it.
    (line,) = explain("trainer", mean_loss, 8, memory=math.inf)
    assert line.endswith("in every process")


def find_largest_loss(time, has_gradients=True):
    options = SimpleNamespace(remat="auto", accumulate="auto", memory=None, precision=None)
    options.plans_mesh = True
    return max(step_time.find_time_losses(time, options, [], has_gradients))


def test_only_training_gets_the_advice_to_take_more_examples():
    kernel = Kernel("add", "", "f32[]", "other", "", 0, 1, 2e-5, False, runs=1000)
    gather = Communication("gather", "all-gather", 1, 1.0, axes=("fsdp",), waiting_seconds=1.0)
    for communication in ((), (gather,)):
        time = StepTime(CHIPS["h100"], (kernel,), communication)
        assert "more examples" in find_largest_loss(time).remedy
        assert not find_largest_loss(time, has_gradients=False).remedy


@pytest.mark.parametrize(
    ("waits", "is_recomputed", "expected"),
    [
        ({"model": 0.07}, False, (0.07, "waiting for communication over model")),
        ({"stage": 0.07}, False, (0.07, "waiting for communication over stage")),
        ({"data": 0.015, "fsdp": 0.018}, False, (0.033, "waiting, 18 ms of it for")),
        ({"data": 0.015}, False, (0.02, "due to matmuls in float32")),
        ({"data": 0.03}, True, (0.04, "recomputation")),
    ],
    ids=["planned axis", "no remedy", "two axes", "little waiting", "recomputed by design"],
)
def test_no_loss_is_left_out_of_the_comparison(waits, is_recomputed, expected):
    matmul = Kernel("dot", "jvp(loss)", "f32[]", "matmul", "f32", 1, 1, 0.04, is_recomputed)
    communication = []
    for axis, seconds in waits.items():
        communication.append(
            Communication("sum", "all-reduce", 1, seconds, axes=(axis,), waiting_seconds=seconds)
        )
    time = StepTime(CHIPS["h100"], (matmul,), tuple(communication))
    largest = find_largest_loss(time)
    assert largest.seconds == pytest.approx(expected[0])
    assert largest.cause.startswith(expected[1])


@pytest.mark.parametrize(
    ("contention", "seconds", "cause"),
    [(0.001, 0.0021, "the launching of 1,000 kernels"), (0.003, 0.003, "due to collectives")],
)
def test_launches_and_contention_are_losses(contention, seconds, cause):
    kernel = Kernel("add", "", "f32[]", "other", "", 0, 1, 2e-5, False, "", 1000, contention)
    largest = find_largest_loss(StepTime(CHIPS["h100"], (kernel,), ()))
    assert largest.seconds == pytest.approx(seconds)
    assert largest.cause.startswith(cause)
