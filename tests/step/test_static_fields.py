"""Data that all examples share, such as a land mask, is not the batch of either entry point."""

import dataclasses
import functools
import re

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from rich.console import Console

import jdml
from jdml.aggregate import mean_gradients
from jdml.communicate.codecs import int8
from jdml.compiler.analysis.static_fields import find_static_fields
from jdml.compiler.analysis.trace import build_graph
from jdml.compiler.planning.loop import run
from jdml.custom_step import planner
from jdml.runtime import plan_store
from tests.custom_step.programs import assert_close, layers, normal

LON, WIDTH = 3, 8
WEIGHTS = layers(2, WIDTH, WIDTH, 2)


def forecast_loss(w, batch, mixes=True):
    """Its layers get ``[lat × lon, batch, width]``, as in GraphCast."""
    x = (batch["weather"] * batch["land"][..., None]).transpose(1, 2, 0, 3)
    x = x.reshape(-1, *x.shape[2:])
    hidden = jnp.tanh(x @ w[0])
    if mixes:
        hidden += hidden[np.roll(np.arange(len(x)), 1)]
    return jnp.mean((jnp.tanh(hidden @ w[1]) @ w[2] - x) ** 2)


def pointwise_loss(w, batch):
    return forecast_loss(w, batch, mixes=False)


def dense_loss(w, batch):
    """Mixes the latitudes with a matmul, as a spectral transform does."""
    x = (batch["weather"] * batch["land"][..., None]).transpose(1, 2, 0, 3)
    hidden = jnp.einsum("kl,lobd->kobd", np.eye(len(x), dtype="float32"), x @ w[0]) + x @ w[0]
    return jnp.mean(hidden @ w[1] @ w[2])


def edge_loss(w, batch):
    x = jnp.tanh(batch["weather"].swapaxes(0, 1) @ w[0])
    messages = jnp.tanh(x[batch["senders"]] @ w[1])
    return jnp.mean((jax.ops.segment_sum(messages, batch["senders"], len(x)) @ w[2]) ** 2)


def time_major_loss(w, batch):
    x = jnp.tanh(batch["frames"].swapaxes(0, 1) @ w[0])
    return jnp.mean(((x.mean(1) @ w[1] @ w[2])[:, 0] - batch["labels"]) ** 2)


def make_batch(size, lat):
    return {"land": normal(lat, LON, seed=1), "weather": normal(size, lat, LON, 2)}


def make_step(loss_fn, *mesh, **options):
    def step(w, batch):
        return jax.tree.map(jnp.subtract, w, jdml.grad(loss_fn)(w, batch))

    return jdml.jit(step, *mesh, **options)


def make_trainer(batch, **options):
    console = Console(record=True, width=400)
    options |= {"console": console}
    return jdml.Trainer(lambda: WEIGHTS, forecast_loss, optax.sgd(1.0), batch, **options), console


def plan(step, batch):
    """Returns the batch dims by name, without compiling."""
    call = step._plans.parse((WEIGHTS, batch), {})
    signature = step._plans._plan_arguments(call, jax.tree.leaves((WEIGHTS, batch)))
    names = sorted(batch)
    return {names[index - len(WEIGHTS)]: dim for index, dim in signature.batch_dims.items()}


def take_plain_step(batch, w=WEIGHTS):
    return jax.tree.map(jnp.subtract, w, jax.jit(jax.grad(forecast_loss))(w, batch))


BY_EXAMPLES = {"weather": 0}
BY_LATITUDES = {"land": 0, "weather": 1}
GRAPH = {"senders": np.arange(12) % 5, "weather": normal(8, 5, 2)}
FRAMES = {"frames": normal(8, 6, 2), "labels": normal(6)}
READINGS = {
    "mask": (forecast_loss, make_batch(8, 5), {}, BY_EXAMPLES),
    "divisible mask": (forecast_loss, make_batch(4, 8), {}, BY_EXAMPLES),
    "matmul": (dense_loss, make_batch(4, 8), {}, BY_EXAMPLES),
    "edges": (edge_loss, GRAPH, {}, BY_EXAMPLES),
    "time-major": (time_major_loss, FRAMES, {}, {"frames": 1, "labels": 0}),
    "only examples divide": (pointwise_loss, make_batch(8, 5), {}, BY_EXAMPLES),
    "both divide": (pointwise_loss, make_batch(16, 8), {}, BY_LATITUDES),
    "named": (
        forecast_loss,
        make_batch(8, 8),
        {"sample_dims": {"batch": BY_LATITUDES}},
        BY_LATITUDES,
    ),
    "codec": (forecast_loss, make_batch(16, 8), {"codec": int8()}, BY_LATITUDES),
}


@pytest.mark.quick("mask")
@pytest.mark.parametrize("name", READINGS)
def test_the_better_reading_is_taken(name):
    loss_fn, batch, options, expected = READINGS[name]
    assert plan(make_step(loss_fn, {"data": 2}, **options), batch) == expected


@pytest.mark.slow
def test_the_other_reading_is_tried_if_the_first_fits_no_mesh(monkeypatch):
    choose_layout = planner.choose_step_layout

    def doubt_examples(analysis, *arguments):
        layout = choose_layout(analysis, *arguments)
        mesh = dataclasses.replace(layout.mesh, fits_by_estimate=analysis.batch_size != 16)
        return dataclasses.replace(layout, mesh=mesh)

    assert plan(make_step(forecast_loss), make_batch(16, 8)) == BY_EXAMPLES
    monkeypatch.setattr(planner, "choose_step_layout", doubt_examples)
    assert plan(make_step(forecast_loss), make_batch(16, 8)) == BY_LATITUDES


@pytest.mark.slow
def test_a_step_takes_micro_batches_of_the_examples():
    batch = make_batch(16, 5)
    step = make_step(forecast_loss, accumulate=2)
    assert_close(step(WEIGHTS, batch), take_plain_step(batch))
    assert step.mesh.shape["data"] == 8


@pytest.mark.slow
def test_workers_ask_for_one_of_two_readings():
    tx = mean_gradients("data")

    def step(w, opt_state, batch):
        return tx.update(jdml.grad(pointwise_loss)(w, batch), opt_state)

    jitted = jdml.jit(step, {"data": 2}, workers="data")
    with pytest.raises(ValueError, match=r"also be dim 0 of batch/weather.*sample_dims="):
        jitted.abstract_state(lambda: (WEIGHTS, tx.init(WEIGHTS)), make_batch(8, 4))


@pytest.mark.slow
def test_the_trainer_shares_a_mask():
    batch = make_batch(8, 5)
    trainer, console = make_trainer(batch)
    short = make_batch(3, 5)
    expected = (8 * forecast_loss(WEIGHTS, batch) + 3 * forecast_loss(WEIGHTS, short)) / 11
    assert trainer.evaluate([batch, short])["loss"] == pytest.approx(float(expected), rel=1e-5)
    assert trainer.predict(normal(3, 2), lambda w, x: x @ w[0]).shape == (3, WIDTH)
    trainer.step(batch)
    assert_close(trainer.model, take_plain_step(batch))
    assert "all examples share 'land'" in console.export_text()


@pytest.mark.slow
def test_a_run_that_took_the_mask_for_examples_keeps_its_place_in_the_data(tmp_path):
    batches = [make_batch(8, 5) | {"weather": normal(8, 5, LON, 2, seed=seed)} for seed in range(2)]
    make_trainer(batches[0], sample_dims={"land": 0, "weather": 0})[0].fit(batches, tmp_path, 1)
    resumed, console = make_trainer(batches[0])
    resumed.fit(batches, tmp_path, 2)
    log = console.export_text()
    assert "all examples share 'land'" in log
    assert "before the resume" not in log
    assert_close(resumed.model, take_plain_step(batches[1], take_plain_step(batches[0])))


@pytest.mark.slow
def test_the_trainers_workers_do_not_divide_a_mask():
    batch = make_batch(8, 4)  # One latitude per worker would broadcast.
    tx = optax.chain(mean_gradients("data"), optax.sgd(1.0))
    options = {"mesh": {"data": 4}, "loss_per_part": True, "console": Console(quiet=True)}
    trainer = jdml.Trainer(WEIGHTS, forecast_loss, tx, batch, **options)
    trainer.step(batch)
    assert_close(trainer.model, take_plain_step(batch))


@pytest.mark.parametrize(
    ("function", "shapes", "expected"),
    [
        (lambda w, x, land: x * land, [(4, 4), (4,)], [1]),
        (lambda w, x, scales: x @ w * scales, [(8, 4), (4,)], [1]),
        (lambda w, frames, labels: frames.mean(0) - labels, [(8, 4), (4,)], []),
        (lambda w, a, b: a @ w @ (b @ w).T, [(4, 4), (4, 4)], []),
        (lambda w, links, x: links @ x + x, [(4, 4), (4, 4)], []),
    ],
    ids=["mask", "class weights", "time-major", "two towers", "adjacency"],
)
def test_only_proven_fields_are_found(function, shapes, expected):
    graph = build_graph(jax.make_jaxpr(function)(*map(np.zeros, [(4, 4), *shapes])))
    w, *batch = graph.scope.arguments
    assert list(map(batch.index, find_static_fields(graph, batch, [w]))) == expected


@pytest.mark.slow
@pytest.mark.parametrize("mesh", [None, {"data": 8}], ids=["no mesh fits", "given mesh"])
def test_memory_errors_name_the_examples(mesh):
    batch = make_batch(8, 501)
    message = r"dim 0 \(size 8\) of '(batch/)?weather'; if that is wrong, pass sample_dims="
    with pytest.raises(ValueError, match=message) as error:
        make_step(forecast_loss, mesh, memory=1e4).lower(WEIGHTS, batch)
    assert str(error.value).count("sample_dims") == 1
    with pytest.raises(ValueError, match=message):
        make_trainer(batch, mesh=mesh, memory=1e4)[0].lower()
    if mesh:
        with pytest.raises(ValueError, match=message):
            jdml.jit(forecast_loss, mesh, memory=1e4).lower(WEIGHTS, batch)


@pytest.mark.slow
def test_plans_that_leave_devices_idle_name_the_batch():
    batch = make_batch(3, 5)
    message = r"dim 0 \(size 3\) of '(batch/)?weather'; if that is wrong, pass sample_dims="
    with pytest.warns(jdml.PerformanceWarning, match=message):
        make_step(forecast_loss, {"data": 8}).lower(WEIGHTS, batch)
    with pytest.warns(jdml.PerformanceWarning, match=message):
        make_trainer(batch, mesh={"data": 8})[0].lower()
    console = Console(record=True, width=400)
    make_step(forecast_loss, {"model": "auto"}, console=console).lower(WEIGHTS, batch)
    assert re.search(message, console.export_text())
    jdml.jit(forecast_loss, console=console).lower(WEIGHTS, batch)
    assert re.search(message, console.export_text())


@pytest.mark.slow
@pytest.mark.parametrize("uses_init", [False, True])
def test_the_other_reading_runs_if_the_first_compiles_too_large(uses_init, monkeypatch, tmp_path):
    measure = run._Loop.measure
    variants = []

    def inflate_examples(loop, candidate, **options):
        variants.append(candidate.variant)
        measurement = measure(loop, candidate, **options)
        if loop._find_space(candidate).first.task.batch_size == 16:
            loop.measurements[candidate] = measurement._replace(peak_bytes=1e15)
        return loop.measurements[candidate]

    monkeypatch.setattr(run._Loop, "measure", inflate_examples)
    monkeypatch.setattr(plan_store, "_get_folder", lambda: str(tmp_path))
    batch = make_batch(16, 8)
    expected = jax.tree.map(jnp.subtract, WEIGHTS, jax.grad(forecast_loss)(WEIGHTS, batch))
    for _ in ("start", "restart"):
        variants.clear()
        step = make_step(forecast_loss, {"data": 2})
        weights = step(step.init(lambda: WEIGHTS, batch) if uses_init else WEIGHTS, batch)
        assert "other reading" in variants
        assert "on 8 examples" in str(step.explain())
        jax.tree.map(functools.partial(np.testing.assert_allclose, atol=1e-5), weights, expected)
    assert variants[0] == "other reading"
