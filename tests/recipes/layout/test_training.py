"""Every division by options takes the step of one device, with parameters of the same form."""

import dataclasses
import functools

import jax
import numpy as np
import optax
import pytest
from flax import nnx

from jdml.aggregate import mean_gradients
from jdml.models import add_lora
from jdml.recipes.layout import LayoutOptions
from jdml.recipes.layout.layout import choose_layout
from jdml.recipes.options import parse
from jdml.sharding import shard, specs
from jdml.sharding.paths import leaves_with_paths
from jdml.train import all_but
from tests.recipes.small_decoders import DENSE, MIXTURE, ROWS, SEQ, batch_of
from tests.support.random_weights import narrow_decoder, with_random_weights
from tests.support.sharded import assert_step_split

FIVE = dataclasses.replace(DENSE, num_layers=5)
SHAPES = {"mixture": MIXTURE, "five layers": FIVE, "nf4": FIVE}
CASES = {
    "ulysses": ("text", 4, "--mesh.seq 2 --mesh.model 2 --seq-attention ulysses"),
    "interleaved": ("text", 4, "--mesh.stage 2 --pipeline.schedule interleaved:2"),
    "stage and seq": ("answers", 8, "--mesh.stage 2 --mesh.seq 2 --accumulate 2"),
    "unequal stages": ("five layers", 8, "--mesh.stage 2 --mesh.fsdp 2"),
    "unequal stages in nf4": ("nf4", 8, "--mesh.stage 4 --mesh.fsdp 2"),
    "stage and zero": ("text", 4, "--mesh.stage 2 --mesh.fsdp 2 --zero 1 --mesh.slices 2"),
    "zero": ("answers", 4, "--mesh.fsdp 2 --mesh.model 1 --zero 3"),
    "expert": ("mixture", 8, "--mesh.expert 2 --mesh.fsdp 2 --mesh.slices 2"),
}


@functools.cache
def one_step(kind, num_devices, words, **changes):
    """The step's metrics, the validation loss, and the trained parameters after one step."""
    shape, adapters = SHAPES.get(kind, DENSE), kind in ("answers", "nf4")
    dtype = "nf4" if kind == "nf4" else "float32"
    shape = dataclasses.replace(shape, **changes)
    options, devices = parse(LayoutOptions, words.split()), jax.devices()[:num_devices]
    layout = choose_layout(
        options, shape, ROWS, SEQ, adapters=adapters, frozen_dtype=dtype, devices=devices
    )

    def make():
        config = dataclasses.replace(shape, **layout.changes)
        model = narrow_decoder(config, layout.mesh, layout.rules, dtype)
        return add_lora(model, 2) if adapters else model

    graphdef, state = with_random_weights(make)
    state = shard(state, layout.mesh, specs(state, layout.mesh, layout.rules))
    tx = optax.chain(mean_gradients(layout.workers), optax.sgd(1.0))
    frozen = all_but("/lora/") if adapters else None
    program = layout.program(nnx.merge(graphdef, state), frozen)
    batch = jax.device_put(batch_of(kind), layout.batch_sharding)
    trainer = layout.trainer(program, tx, batch)
    val_loss, metrics = trainer.evaluate(batch)["loss"], trainer.step(batch)
    assert layout.mesh.size == num_devices
    if num_devices > 1:
        live = trainer._state.held.live()
        whole_over = ["fsdp"] * ("--zero 1" in words)
        assert_step_split(live.step, live.read(), batch, whole_over=whole_over)
    params, stages = trainer.model, layout.sizes.stage
    for path, x in leaves_with_paths(params["layers"]):
        assert "lora" in path or x.size >= stages * np.prod(x.sharding.shard_shape(x.shape)), path
    after = nnx.state(program.model_of(params))
    return metrics, val_loss, dict(leaves_with_paths(jax.device_get(after)))


@pytest.mark.slow
@pytest.mark.parametrize("case", CASES)
def test_a_step_is_that_of_one_device(case):
    metrics, val_loss, params = one_step(*CASES[case])
    wanted_metrics, _, wanted = one_step(CASES[case][0], 1, "")
    np.testing.assert_allclose([metrics["loss"], val_loss], wanted_metrics["loss"], rtol=1e-5)
    assert params.keys() == wanted.keys()
    for path, found in params.items():
        np.testing.assert_allclose(found, wanted[path], atol=2e-5, strict=True, err_msg=path)


@pytest.mark.slow
@pytest.mark.parametrize(("num_devices", "words"), [(1, ""), (2, "--mesh.stage 2")])
def test_the_penalties_of_experts_are_trained_on_but_no_part_of_the_loss(num_devices, words):
    plain, _, unmoved = one_step("mixture", 1, "")
    metrics, val_loss, params = one_step("mixture", num_devices, words, z_weight=0.5)
    np.testing.assert_allclose([metrics["loss"], val_loss], plain["loss"], rtol=1e-5)
    penalty = 0.5 * metrics["experts.router_z"]
    np.testing.assert_allclose(metrics["experts.penalty"], penalty, rtol=1e-5)
    assert max(np.abs(params[path] - unmoved[path]).max() for path in params) > 1e-2


@pytest.mark.slow
def test_float16_gets_a_loss_scale():
    metrics, _, params = one_step("text", 1, "", dtype="float16")
    assert (metrics["loss_scale"], metrics["skipped_steps"]) == (2**15, 0)
    for path, wanted in one_step("text", 1, "")[2].items():  # float16 has 11 bits
        np.testing.assert_allclose(params[path], wanted, atol=5e-3, err_msg=path)
