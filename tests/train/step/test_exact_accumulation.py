"""Accumulation keeps one device's results, or names what it would change."""

import re

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from benchmarks.zoo import ZOO
from jdml.communicate.codecs import int8
from jdml.compiler.gradient_passes.accumulation.planner import AccumulationPlanner
from jdml.rewrite import fuse_attention, quantize_fsdp, remat_blocks
from jdml.sharding import bytes_per_axis, collectives, infer_specs
from jdml.train import make_step, with_count
from tests.compiler.gradient_passes.accumulation import losses
from tests.compiler.gradient_passes.accumulation.losses import (
    BATCH,
    PARAMS,
    assert_close,
    mean,
    net,
)
from tests.compiler.loss_passes.layered import MODELS
from tests.support.sharded import assert_step_split, assert_trainer_split
from tests.train.step.small_steps import SYNCHRONOUS, mesh_of, shares_loss
from tests.trainer import sequences
from tests.trainer.programs import assert_same


def assert_is_plain(loss_fn, params, batch, step_fns):
    init_state, step = step_fns
    state, metrics = step(init_state(params), batch)
    (loss, wanted), gradients = jax.jit(jax.value_and_grad(loss_fn, has_aux=True))(
        params, batch, None
    )
    assert_close(jax.tree.map(np.subtract, params, state.params), gradients)
    assert_close(metrics, {name: (wanted | {"loss": loss})[name] for name in metrics})
    assert_step_split(step, state, batch)


def one_program(loss_fn, params, batch, mesh, **options):
    specs = infer_specs(loss_fn, params, batch, mesh, min_size=64)
    options = {"batch_axes": ("fsdp",)} | options
    return make_step(loss_fn, optax.sgd(1.0), mesh, None, specs, **options)


def next_token(params, tokens, key):
    return sequences.next_token_loss(sequences.recognized)(params, tokens), {}


@pytest.mark.slow
@pytest.mark.parametrize("plain", [losses.classifier, losses.contrastive])
def test_one_row_for_each_device(plain):
    def loss_fn(params, batch, key):
        return losses.with_metrics(plain)(params, batch, jax.random.key(0))

    made = one_program(loss_fn, PARAMS, BATCH, mesh_of(fsdp=2), accumulate=4, zero=2)
    assert_is_plain(loss_fn, PARAMS, BATCH, made)


@pytest.mark.slow
def test_fused_and_recomputed_layers_on_three_axes():
    given = sequences.language_model(16, layers=2), sequences.tokens_of(4, 16)
    rewritten, mesh = remat_blocks(fuse_attention(next_token)), mesh_of(fsdp=2, model=2, seq=2)
    assert_is_plain(next_token, *given, one_program(rewritten, *given, mesh, accumulate=2))


@pytest.mark.quick("vmap")
@pytest.mark.parametrize("mapping", ["vmap", "shard_map"])
def test_workers_with_a_count_and_time_major_samples(mapping):
    def loss_fn(params, x, key):
        mask = x > 1
        return jnp.sum(net(params, x) * mask) / mask.sum(), with_count({}, mask.sum())

    options = {"accumulate": 2, "mapping": mapping, "sample_dims": 1}
    made = make_step(loss_fn, SYNCHRONOUS, mesh_of(data=2), **options)
    assert_is_plain(loss_fn, PARAMS, BATCH["x"], made)


@pytest.mark.slow
def test_a_loss_for_explicit_axes():
    def loss_fn(params, x, key, layout=jax.P):
        hidden = jnp.dot(x, params["w"][0], out_sharding=layout("data", None, "model"))
        y = jnp.dot(jax.nn.relu(hidden), params["w"][1], out_sharding=layout("data"))
        return jnp.sqrt(jnp.mean(y**2)), {}

    mesh = jax.make_mesh((2, 2), ("data", "model"), (jax.sharding.AxisType.Explicit,) * 2)
    specs = {"w": jax.P(None, None, "model"), "heat": jax.P()}
    options = {"batch_axes": ("data",), "accumulate": 2}
    made = make_step(loss_fn, optax.sgd(1.0), mesh, None, specs, **options)
    assert_is_plain(lambda *xs: loss_fn(*xs, lambda *_: None), PARAMS, BATCH["x"], made)


@pytest.mark.slow
def test_an_nnx_model_keeps_its_masks_and_counts():
    model = MODELS["scanned"]
    trainers = model.trainer({"data": 2}, accumulate=4), model.trainer({}, accumulate=1)
    for _ in range(2):
        assert_close(*(trainer.step(model.batch) for trainer in trainers))
    assert_same(*(trainer.model for trainer in trainers))
    assert_trainer_split(trainers[0])


@pytest.mark.slow
@pytest.mark.parametrize("way", ["frozen", "codec"])
def test_a_mean_costs_what_averaged_micro_batches_do(way):
    def loss_fn(params, x, key):
        x = losses.dropout(jnp.tanh(x.astype("f4") @ params["up"]), key)
        return jnp.mean((x @ params["down"]) ** 2), {}

    params = {"up": np.ones((64, 512), "f4"), "down": np.ones((512, 64), "f4")}
    x, mesh = jax.ShapeDtypeStruct((32, 256, 64), "uint8"), mesh_of(fsdp=2)

    def costs(**options):
        given = quantize_fsdp(loss_fn, int8()) if way == "codec" else loss_fn
        frozen = "up" if way == "frozen" else None
        init_state, step = one_program(given, params, x, mesh, frozen=frozen, **options)
        compiled = step.lower(init_state.abstract(params), x).compile()
        sent = sum(bytes_per_axis(collectives(compiled, mesh)).values())
        return np.array([compiled.memory_analysis().temp_size_in_bytes, sent])

    exact = costs(accumulate=8)
    np.testing.assert_array_less(exact, 1.05 * costs(accumulate=8, loss_per_part=True))
    assert exact[0] < costs()[0] / 5


def test_the_verdict_without_a_step():
    def report(loss_fn, count=2, **options):
        def loss(params, state, batch, key):
            return loss_fn(params, batch, key), ({}, state)

        return AccumulationPlanner(loss, PARAMS, (), BATCH, 0, **options).report(count)

    assert report(losses.TWO_PASSES["root"], frozen="heat").passes == 2
    assert not report(losses.TWO_PASSES["root"], 3).is_exact
    assert not report(losses.AVERAGED["BatchNorm"]).is_exact


def of_workers(loss_fn, **options):
    return shares_loss(losses.with_metrics(loss_fn), params=PARAMS, batch=BATCH, **options)


@pytest.mark.quick("sum")
@pytest.mark.parametrize("name", ["sum", "penalty", "mixup", "row numbers", "masked"])
def test_workers_share_a_loss_that_they_would_change(name):
    assert of_workers(losses.ONE_PASS[name], accumulate=1 + (name == "mixup"))


@pytest.mark.slow
def test_workers_raise_no_false_alarm():
    experts = ZOO["ragged_experts"]()
    assert not shares_loss(experts.loss_fn, params=experts.shapes, batch=experts.batch)

    def loss_fn(p, b, key):
        y = net(p, b["x"], lambda x: x - jax.lax.pmean(x.mean(0), "data")).mean(1)
        names = "tokens", "views", "own_keys", "recurrent", "convolutional", "map", "attention"
        metrics = {name: losses.ONE_PASS[name](p, b, key) for name in names}
        metrics["accuracy"] = jnp.sum(y.argmax(1) == b["label"]) / len(y)
        return y[jnp.arange(len(y)), b["label"]].mean() + jnp.sum(p["w"] ** 2), metrics

    assert not of_workers(loss_fn)


@pytest.mark.slow
def test_batch_norm_is_averaged_only_on_request_and_all_that_differs_is_named():
    def loss_fn(p, state, b, key):
        loss = losses.AVERAGED["BatchNorm"](p, b, key)
        queue = jnp.concatenate([b["label"], state["queue"]])[:9]
        state = {"queue": queue, "steps": state["steps"] + 1, "seen": state["seen"] + len(b["x"])}
        return loss, ({"perplexity": jnp.exp(mean(p, b["x"])), "mean": b["x"].mean()}, state)

    def after_a_step(**options):
        options |= {"accumulate": 2, "model_state": "mean"}
        init_state, step = make_step(loss_fn, optax.sgd(1.0), mesh_of(data=1), None, **options)
        state = {"queue": np.zeros(9, "i4"), "steps": np.int32(0), "seen": np.int32(0)}
        return step(init_state(PARAMS, model_state=state), BATCH)[0].model_state

    with pytest.raises(ValueError, match="accumulate=2 would change the result"):
        after_a_step()
    with pytest.raises(ValueError, match="The loss uses a statistic") as refusal:
        after_a_step(whole_batch=False)
    named = re.findall(r"(?:metrics|state)/(\w+) [^;]*py:\d+", str(refusal.value))
    assert named == ["perplexity", "queue", "steps"]
    assert after_a_step(loss_per_part=True)["steps"] == 2
