"""A ``Trainer`` chunks huge arrays if nothing else fits, and explains failures."""

import json
import re
from unittest import mock

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from rich.console import Console

import jdml
from benchmarks.zoo import huge
from jdml import plan
from jdml.aggregate import mean_gradients
from jdml.compiler.costs.traced.case import TracedRun
from jdml.sharding.programs.memory import peak_bytes

SGD = optax.sgd(1.0)
TABLE, ROWS = np.ones((8, 1024), np.float32), np.ones((1, 256, 8), np.float32)


def make(*arguments, **options):
    return jdml.Trainer(*arguments, console=Console(quiet=True), **options)


def head(table, x):
    return jax.nn.logsumexp(x @ table, -1).mean()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("create", "optimizer", "options"),
    [
        (huge.biased, SGD, {"mesh": {"fsdp": 2, "model": 2}, "accumulate": 2}),
        (huge.capped, optax.chain(mean_gradients("data"), SGD), {"mesh": {"data": 8}}),
    ],
)
def test_a_step_fits_and_is_that_of_one_device(create, optimizer, options, monkeypatch):
    # One program is compiled, instead of up to three.
    monkeypatch.setattr("jdml.compiler.planning.chunking.CHUNK_COUNTS", (16,))
    model, memory = create(), 1.6e6
    weights = jax.device_get(model.create())
    if "layers" in weights:
        del weights["layers"][1:]

    def loss_fn(weights, batch):
        return model.loss_fn(weights, batch, jax.random.key(3))[0]

    trainer = make(weights, loss_fn, optimizer, model.batch, memory=memory, remat="full", **options)
    loss, gradients = jax.jit(jax.value_and_grad(loss_fn))(weights, model.batch)
    np.testing.assert_allclose(trainer.step(model.batch)["loss"], loss, rtol=1e-5)
    leaves = map(jax.tree.leaves, (weights, jax.device_get(trainer.model), gradients))
    for old, new, gradient in zip(*leaves, strict=True):
        np.testing.assert_allclose(old - new, gradient, atol=1e-4 * np.abs(gradient).max())
    assert peak_bytes(trainer.lower().compile()) <= memory
    assert re.search(r"huge.py:\d+ is computed in 16 chunks", str(trainer.explain().lines))


@pytest.mark.slow
def test_the_mesh_is_planned_with_pieces_and_they_come_last():
    arguments, devices = (TABLE, head, SGD, ROWS.repeat(2, 0)), jax.devices()[:2]
    with pytest.raises(ValueError, match="With remat='auto', huge arrays can be computed in"):
        make(*arguments, devices=devices, memory=6e5, remat="none")
    assert peak_bytes(make(*arguments, devices=devices, memory=6e5).lower().compile()) <= 6e5
    assert "is computed in" not in str(make(*arguments, mesh={}, memory=4e6).explain().lines)


@pytest.mark.slow
def test_the_error_begins_with_what_is_enough_and_names_what_stays_whole():
    def centered(table, x):
        logits = x @ table
        return jnp.abs(logits - logits.mean()).sum()

    words = r"needs \S+ MB .* help: more chips .* cannot be computed in chunks, because"
    with pytest.raises(ValueError, match=words):
        make(TABLE, centered, SGD, ROWS, mesh={}, memory=1e5).lower()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("refusal", "figures"),
    [
        ("Exceeded hbm capacity by 1.00M.", ["4.05 MB or more"]),
        ("No room in vmem.", []),
        ("No room in hbm.", []),
    ],
)
def test_the_compiler_is_quoted_and_no_figure_is_invented(refusal, figures):
    trainer = make(TABLE, head, SGD, ROWS, mesh={}, memory=3e6)
    failure = jax.errors.JaxRuntimeError(f"RESOURCE_EXHAUSTED: {refusal}")
    with (
        mock.patch.object(jax.stages.Lowered, "compile", side_effect=failure),
        pytest.raises(ValueError, match=refusal) as info,
    ):
        trainer.lower()
    assert re.findall("needs (.*?) on a device", str(info.value)) == figures


def test_a_known_choice_gives_the_same_step_without_a_search_while_it_fits(monkeypatch):
    def loss_fn(weights, x):
        for weight in weights["layers"]:
            x += jnp.tanh(x @ weight)
        return head(weights["table"], x)

    def planner(record):
        weights = {"layers": [np.eye(8, dtype="f")] * 2, "table": TABLE}
        trainer = make(weights, loss_fn, SGD, ROWS.repeat(2, 0), mesh={}, memory=5e5, remat="full")
        trainer._state.planner.use_saved_plan(json.loads(json.dumps(record)))
        trainer._state.planner.finalize(())
        return trainer._state.planner

    first = planner({})
    assert first.plan.policy == (1, (1, "none", "full"), 16, False, True, False)
    monkeypatch.setattr(TracedRun, "__post_init__", mock.Mock(side_effect=LookupError("estimated")))
    again = planner(first.record)
    assert again.record == first.record
    assert again.example.program.lower().as_text() == first.example.program.lower().as_text()
    with pytest.raises(LookupError, match="estimated"):
        planner(first.record | {"size": 6e5, "min_budget": 6e5})


def checkpointed_scores(layers, x, key):
    for weight in layers:
        x += jax.checkpoint(lambda y: jnp.tanh(y @ y.mT) @ y)(x @ weight)
    return x.sum(), {}


def constant_of_a_scan(layers, x, key):
    pairs = x @ x.mT
    return jax.lax.scan(lambda y, w: (jnp.tanh(pairs @ y @ w), None), x, layers)[0].sum(), {}


@pytest.mark.parametrize("loss_fn", [checkpointed_scores, constant_of_a_scan])
def test_recomputation_saves_no_more_than_was_stored(loss_fn):
    case = plan.LossCase(loss_fn, np.ones((4, 8, 8), "f"), ROWS, plan.parse_topology("h100:1"))
    assert case.blocks.num_blocks > 1
    assert all(x.activations > 0 for x in case.memory_by_fraction(plan.Layout()).values())
