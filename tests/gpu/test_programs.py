"""The steps of both recipes, with their defaults and with the files in configs/."""

import math

import jax
import pytest

from jdml.communicate import Link, collective_cost
from jdml.communicate.codecs import int8
from jdml.models.transformer.presets import llama3
from jdml.recipes.finetune import FinetuneOptions
from jdml.recipes.pretrain import PretrainOptions
from jdml.sharding import collectives, gpu_devices, launches
from tests.gpu.programs import calls_of, compile_quickly, not_donated
from tests.recipes.steps import SMOLLM2, finetune_step, memory_of, options_in, train_step
from tests.support.marks import slow


def check_step(compiled, state, mesh, gigabytes):
    """Workers exchange int8, the state is updated in place, and the host never waits."""
    shards = jax.tree.leaves(state.params)
    size = sum(math.prod(x.sharding.shard_shape(x.shape)) for x in shards)
    listed = [one for one in collectives(compiled, mesh) if "data" in one.axes]
    sent = sum(one.sent_bytes * one.count for one in listed)
    formula = collective_cost(None, mesh.shape["data"], size, int8(), Link(0.0, 1.0)).sent_bytes
    assert sent == pytest.approx(formula, rel=0.01)  # each bucket is padded to whole blocks
    assert not launches(compiled).waits
    assert not_donated(compiled) < 1000
    assert memory_of(compiled) < gigabytes * 1e9


@pytest.mark.parametrize(("chip", "num_gpus"), [("h100", 8), slow("a100", 1), slow("h100", 16)])
def test_train(chip, num_gpus):
    lowered, state, mesh = train_step(PretrainOptions(batch=32), gpu_devices(chip, num_gpus))
    check_step(compile_quickly(lowered), state, mesh, gigabytes=0.5)


@pytest.mark.parametrize(("chip", "num_gpus"), [("a100", 1), slow("h100", 16)])
def test_finetune(chip, num_gpus):
    options = FinetuneOptions(batch=max(2, num_gpus))
    lowered, state, mesh = finetune_step(options, SMOLLM2, gpu_devices(chip, num_gpus))
    compiled = compile_quickly(lowered)
    check_step(compiled, state, mesh, gigabytes=1.5)
    assert calls_of(compiled, "Backward") == SMOLLM2.num_layers  # cuDNN's attention


@pytest.mark.slow
def test_adapters_for_8b_fit_in_the_share_of_24_gigabytes_that_jax_takes():
    options = options_in("finetune-8b-one-gpu")
    lowered, _, _ = finetune_step(options, llama3("8b"), gpu_devices("a100", 1))
    assert memory_of(compile_quickly(lowered)) < 0.75 * 24e9


@pytest.mark.slow
def test_gpt2_fits_on_eight_gpus():
    lowered, _, _ = train_step(options_in("train-gpt2-8-gpus"), gpu_devices("h100", 8))
    assert memory_of(compile_quickly(lowered)) < 0.75 * 24e9
