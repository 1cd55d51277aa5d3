"""Plans for a user's loss function with split positions, and as a pipeline."""

import dataclasses

import jax
import jax.numpy as jnp
import optax
import pytest
from rich.console import Console

import jdml
from jdml.plan import Layout, LossCase, make_plan, parse_topology, topology_of
from jdml.plan.report.tables import compiled_bytes_by_axis, predicted_bytes_by_axis
from jdml.train import with_count
from tests.support.planned_mlp import case_of, floats, layer
from tests.trainer import sequences

STAGES = Layout(data=2, stage=4, micro_batches=8)


def planned_sizes(model, loss_fn, batch, **options):
    quiet = Console(quiet=True)
    trainer = jdml.Trainer(model, loss_fn, optax.adam(0.1), batch, console=quiet, **options)
    return {axis: size for axis, size in trainer.mesh.shape.items() if size > 1}


def long_case(attend, topology, length=1024):
    loss = sequences.next_token_loss(attend)
    model, tokens = sequences.language_model(length, 8, 8), sequences.tokens_of(1, length)
    return LossCase(lambda params, batch, key: (loss(params, batch), {}), model, tokens, topology)


@pytest.mark.parametrize(
    ("attend", "length", "sizes"),
    [
        (sequences.called, 64, {1, 2, 4, 8}),
        (sequences.called, 66, {1, 2, 4, 8}),
        (sequences.dropped_by_flax, 64, {1, 2, 4, 8}),
    ],
)
def test_seq_is_tried_where_it_splits_the_positions(attend, length, sizes):
    case = long_case(attend, parse_topology("h100:8"), length)
    assert {x.seq for x in case.layouts()} == sizes
    assert {x.seq for x in dataclasses.replace(case, more_axes=()).layouts()} == {1}


@pytest.mark.slow
def test_the_bytes_over_seq_are_those_of_the_program():
    case, layout = (
        long_case(sequences.called, topology_of(jax.devices(), memory=1e9)),
        Layout(seq=8),
    )
    sent = compiled_bytes_by_axis(case.compile(layout))["seq"]
    # The program gathers the gradient of the table of positions, for half the bytes of a sum.
    sent += 7 / 8 * case.params["positions"].nbytes
    # The formula leaves out the log-sum-exp, which is large beside heads of width 4.
    assert predicted_bytes_by_axis(case.predict(layout))["seq"] == pytest.approx(sent, rel=0.05)


@pytest.mark.slow
def test_a_trainer_splits_the_positions_of_one_long_row():
    model, tokens = (
        sequences.language_model(4096, heads=8, kv_heads=1),
        sequences.tokens_of(1, 4096),
    )
    assert "seq" in planned_sizes(model, sequences.next_token_loss(sequences.called), tokens)


def test_a_stage_has_its_share_and_waits_for_the_bubble():
    case = case_of("h100:8")
    case.predict(STAGES)
    # Another loss takes this one's place in the cache of traces.
    long_case(sequences.called, case.topology, 64).predict(Layout(seq=8))
    staged, whole = case.predict(STAGES), case.predict(Layout(data=8))
    assert staged.flops == whole.flops
    assert staged.memory.parameters == whole.memory.parameters / 4
    busy = staged.overlapped_seconds + staged.exposed_seconds
    assert staged.bubble_seconds >= 0.999 * busy * (4 - 1) / 8
    gpipe = case.predict(dataclasses.replace(STAGES, schedule="gpipe"))
    kept = {x: memory.activations for x, memory in case.memory_by_fraction(STAGES).items()}
    assert kept[1] < kept[0] < gpipe.memory.activations


@pytest.mark.slow
def test_the_pipeline_is_as_predicted():
    case = case_of(topology_of(jax.devices(), memory=1e9))
    predicted, compiled = case.predict(STAGES), case.compile(STAGES)
    assert compiled.memory.parameters == predicted.memory.parameters
    assert compiled_bytes_by_axis(compiled) == pytest.approx(
        predicted_bytes_by_axis(predicted), rel=0.01
    )


def masked_mean(y, x):
    return jnp.sum(y * (x > 0)) / jnp.sum(x > 0)


ENDINGS = {
    "mean": (lambda y, x: (y.mean(), {"error": ((y - x) ** 2).mean()}), True),
    "counted": (lambda y, x: (masked_mean(y, x), with_count({}, jnp.sum(x > 0))), True),
    "largest": (lambda y, x: (y.max(), {}), False),
    "masked": (lambda y, x: (masked_mean(y, x), {}), True),
    "sum": (lambda y, x: (y.sum(), {}), True),
    "statistic": (lambda y, x: (y.var(axis=0).mean(), {}), False),
    "pairs": (lambda y, x: (jnp.tanh(y[:, 0] @ y[:, 0].T).mean(), {}), False),
    "metric": (lambda y, x: (y.mean(), {"largest": y.max()}), True),
}


@pytest.mark.parametrize("name", ENDINGS)
def test_stages_are_tried_only_if_micro_batches_change_no_result(name):
    ending, is_tried = ENDINGS[name]

    def loss_fn(params, batch, key):
        return ending(jax.lax.scan(layer, batch, params)[0], batch)

    case = case_of("h100:8", loss=loss_fn, more_axes=("stage",))
    assert any(x.stage > 1 for x in case.layouts()) == (name in ("mean", "counted"))  # averaged
    exact = dataclasses.replace(case, whole_batch=True)
    assert {x.stage for x in exact.layouts()} == ({1, 2, 4} if is_tried else {1})


def test_stages_cross_a_slow_network_if_they_are_asked_for():
    case = case_of("2*v5e:2x2", (32, 256), 4096)
    assert make_plan(case).best.stage == 1
    assert make_plan(dataclasses.replace(case, more_axes=("stage",))).best.stage > 1


def test_a_trainer_takes_stages_if_nothing_else_fits():
    """Neither FSDP nor tensor parallelism divides layers of an odd width."""

    def create():
        return {"up": jnp.ones((8, 255, 255)), "down": jnp.ones((8, 255, 255))}

    def loss_fn(params, batch):
        return jax.lax.scan(layer, batch, params)[0].mean()

    assert planned_sizes(create, loss_fn, floats(32, 255), memory=1e8) == {"data": 8}
    assert planned_sizes(create, loss_fn, floats(32, 255), memory=8e6) == {"data": 2, "stage": 4}
