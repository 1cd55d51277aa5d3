"""A script that has changed between two starts of a run."""

import io
import json
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from rich.console import Console

from jdml.aggregate import average_params, mean_gradients
from jdml.sharding import make_mesh
from jdml.train import Checkpointer, TrainState, dynamic_loss_scale, make_step, run
from jdml.train.running.settings import HookResult
from jdml.train.saving import chain, leaves, record
from jdml.train.saving.optimizer_match import list_entries_by_optimizer
from jdml.train.saving.worker_layouts import LeafSource

RATE = optax.linear_schedule(1.0, 0.0, 10)
CLIP, ADAM = optax.clip_by_global_norm(10.0), optax.adam(RATE)
injected = optax.inject_hyperparams


class Weights(NamedTuple):
    count: jax.Array
    mu: jax.Array


def matched(before, after, params):
    """The source of each leaf, the names of the new entries, and the leaves that are not used."""
    old, new = (jax.eval_shape(tx.init, params) for tx in (before, after))
    saved, wanted = (leaves.by_path({"opt_state": x}) for x in (old, new))

    def source(path, saved_path):
        return LeafSource(saved_path) if wanted[path].shape == saved[saved_path].shape else None

    parts = list_entries_by_optimizer(TrainState(0, params, new, None, None), ())["opt_state"]
    sources = {path: x.path for path, x in chain.match_entries(parts, saved, source).items()}
    names = [part.name for part in parts if part.leaves[0] not in sources]
    return sources, names, saved.keys() - set(sources.values())


@pytest.mark.parametrize("params", [np.ones(2), {"count": np.ones(2)}, Weights(*np.ones((2, 2)))])
@pytest.mark.parametrize(
    ("after", "new", "unused"),
    [
        (optax.chain(CLIP, ADAM), [], set()),
        (optax.adamw(RATE), [], set()),
        (optax.named_chain(("clip", CLIP), ("adam", ADAM)), [], set()),
        (optax.chain(ADAM, optax.ema(0.9)), ["EmaState"], set()),
        (optax.apply_if_finite(ADAM, 3), ["ApplyIfFiniteState"], set()),
        (injected(optax.adam)(RATE), ["InjectStatefulHyperparamsState"], set()),
        (optax.adam(0.1), [], {"1"}),
        (optax.sgd(RATE, momentum=0.9), ["TraceState"], {"0"}),
        (optax.lion(RATE), ["ScaleByLionState"], {"0"}),  # its fields are among those of Adam
    ],
)
def test_each_transformation_finds_its_own_state(params, after, new, unused):
    sources, names, left = matched(ADAM, after, params)
    assert names == new
    assert {path.split("/")[1] for path in left} == unused
    for path, source in sources.items():
        if source != "opt_state/1/count":
            assert path.endswith(source.removeprefix("opt_state/0"))
    assert ("opt_state/1/count" in sources.values()) == ("1" not in unused)


def test_a_new_momentum_does_not_take_that_of_another_group():
    def groups(first):
        return optax.named_chain(("a", first), ("b", optax.trace(0.9)))

    sources, _, _ = matched(groups(CLIP), groups(optax.trace(0.5)), np.ones(2))
    assert sources == {"opt_state/b/trace": "opt_state/b/trace"}


def loss_fn(params, batch, key):
    """With SGD or Adam, and a backbone of 1, a step adds the learning rate to the head."""
    return -(params["head"] * params["backbone"] * batch.mean()).astype("f2").astype("f4"), {}


def train(folder, steps, *chained, backbone=1, head=0, frozen="backbone", scale=None, **options):
    """The head after these steps, and what the run has printed."""
    exchange = [] if options.pop("local", False) else [mean_gradients("data")]
    tx = optax.chain(*exchange, *chained)
    tx = tx if scale is None else dynamic_loss_scale(tx, "data", initial=scale)
    made = make_step(loss_fn, tx, make_mesh({"data": 2}, devices=jax.devices()[:2]), frozen=frozen)
    params, out = {"backbone": np.float32(backbone), "head": np.float32(head)}, io.StringIO()
    batches = options.pop("batches", lambda step: np.ones(2, "f4"))
    result = run(made, params, batches, folder, steps, console=Console(file=out), **options)
    return float(result.params["head"]), out.getvalue()


def near(value):
    return pytest.approx(value, abs=1e-3)  # Adam's bias correction in float32 is off by 1e-5


@pytest.mark.slow
def test_clipping_keeps_the_moments_and_the_schedule_also_after_a_rollback(tmp_path):
    train(tmp_path, 2, ADAM)
    batches = iter(np.full(2, x, "f4") for x in (np.nan, 1))
    options = {"batches": lambda step: next(batches), "if_not_finite": "back"}
    head, said = train(tmp_path, 3, CLIP, ADAM, **options)
    assert head == near(1 + 0.9 + 0.8)
    assert "checkpoint" not in said
    saved = Checkpointer(tmp_path / "checkpoints", read_only=True).restore(None).state
    assert saved["opt_state/2/0/count"] == 3


def test_other_frozen_weights_initial_weights_and_keys_are_named(tmp_path):
    train(tmp_path, 1, optax.sgd(1.0))
    with pytest.raises(ValueError, match="other values of the frozen weights 'params/backbone'"):
        train(tmp_path, 2, optax.sgd(1.0), backbone=2)
    rounded = np.nextafter(np.float32(1), np.float32(2))
    changes = {"backbone": rounded, "head": 5, "key": 1}
    with pytest.raises(ValueError, match="changes its initial weights and random key"):
        train(tmp_path, 1, optax.sgd(1.0), **changes)
    head, said = train(tmp_path, 1, optax.sgd(1.0), if_finished="return", **changes)
    assert head == 1
    assert "overrides the initial weights, changed since the last start in 'params/head'" in said
    assert "random key overrides" in said
    with pytest.raises(
        ValueError, match="backbone' frozen, now trained, and 'params/head' trained"
    ):
        train(tmp_path, 2, optax.sgd(1.0), frozen="head")
    assert "overrides num_steps=0" in train(tmp_path, 0, optax.sgd(1.0))[1]


@pytest.mark.slow
def test_a_new_schedule_starts_at_the_step_and_moments_are_converted(tmp_path):
    train(tmp_path, 2, optax.adam(1.0))
    head, said = train(tmp_path, 3, optax.adam(RATE, mu_dtype=jnp.bfloat16))
    assert head == pytest.approx(2 + 0.8, abs=0.01)  # bfloat16 has 8 bits
    assert "a new schedule starts at step 2" in said
    assert "converted from float32 to bfloat16" in said
    with pytest.warns(UserWarning, match="has changed: 'opt_state/1/0/count'.* cannot be used"):
        assert train(tmp_path, 4, optax.sgd(RATE))[0] == near(head + 0.7)


@pytest.mark.slow
def test_a_hyperparameter_follows_the_script_only_when_that_changes(tmp_path):
    def halve(state, step, metrics, stopping):
        if step == 1:
            state.opt_state[1].hyperparams["learning_rate"] /= 2
        return HookResult(state, step)

    train(tmp_path, 1, injected(optax.sgd)(1.0), between=halve)
    head, said = train(tmp_path, 2, injected(optax.sgd)(1.0))
    assert (head, "learning_rate" in said) == (1.5, False)
    head, said = train(tmp_path, 3, CLIP, injected(optax.sgd)(0.25))
    assert head == 1.75
    assert "learning_rate' changes from 0.5 to 0.25" in said

    file = tmp_path / "checkpoints/3/record/record.json"  # as jdml 0.3 wrote it
    about = record.unseal(file.read_bytes())
    del about["inputs"]
    file.write_text(json.dumps(record.seal(about)))
    head, said = train(tmp_path, 4, CLIP, injected(optax.sgd)(4.0))
    assert head == 2
    assert "the checkpoint's 0.25 overrides the initial value 4" in said


@pytest.mark.slow
def test_workers_with_models_of_their_own_keep_their_state(tmp_path):
    rest = ADAM, average_params("data", every=2, outer=optax.sgd(0.5, momentum=0.5))
    whole, _ = train(tmp_path / "whole", 4, *rest, local=True)
    train(tmp_path, 3, *rest, local=True, scale=2.0)
    head, said = train(tmp_path, 4, CLIP, optax.trace(0.0), *rest, local=True, scale=4.0)
    assert head == near(whole)
    assert "TraceState starts from its initial state" in said
    assert "the checkpoint's 2 overrides the initial value 4 of 'opt_state/loss_scale'" in said
