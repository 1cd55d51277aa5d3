"""At a long context, a step that must recompute its layers runs cuDNN's forward kernel once."""

import functools

import jax
import optax
import pytest
from flax import nnx
from rich.console import Console

import jdml
from benchmarks.memory.models import Llama, LlamaShape, cross_entropy
from jdml.compiler.costs.schedule.estimate import estimate_step_time
from jdml.sharding import gpu_devices
from jdml.sharding.programs.gpus import FAST_COMPILE_OPTIONS
from jdml.sharding.programs.memory import peak_bytes

pytestmark = pytest.mark.slow

LAYERS = 32
SHAPE = LlamaShape(width=512, hidden=2048, num_heads=4, num_kv_heads=2, vocabulary=512)
BATCH = dict.fromkeys(("inputs", "targets"), jax.ShapeDtypeStruct((1, 2**16), "int32"))
create_model = functools.partial(Llama, LAYERS, "scan", SHAPE)


def lower_in_trainer(**options):
    return jdml.Trainer(create_model, cross_entropy, optax.sgd(0.1), BATCH, **options).lower()


def lower_in_jit(**options):
    @jdml.jit(**options)
    def step(model, batch):
        return jdml.grad(cross_entropy)(model, batch)

    return step.lower(nnx.eval_shape(create_model), BATCH)


@pytest.mark.parametrize(
    ("lower", "memory", "extra_runs"),
    [(lower_in_jit, 5e9, [0]), (lower_in_trainer, 3.3e9, range(1, LAYERS))],
)
def test_the_layers_keep_attention_as_far_as_it_fits(lower, memory, extra_runs):
    compiled = lower(
        mesh={"seq": 2},
        devices=gpu_devices("h100", 2),
        memory=memory,
        compiler_options=FAST_COMPILE_OPTIONS,
        console=Console(quiet=True),
    ).compile()
    assert estimate_step_time(compiled).attention_forward_runs - LAYERS in extra_runs
    assert peak_bytes(compiled) <= memory
