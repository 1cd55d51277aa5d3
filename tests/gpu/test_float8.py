"""On H100s, ``precision="float8"`` reaches cuBLAS's fp8 matmul, and FSDP gathers weights in fp8."""

import re

import jax
import optax
import pytest
from flax import nnx
from rich.console import Console

import jdml
from benchmarks.memory.models import Llama, LlamaShape, cross_entropy
from jdml.compiler.costs.schedule.estimate import estimate_step_time
from jdml.sharding import gpu_devices

pytestmark = pytest.mark.slow

SHAPE = LlamaShape(width=256, hidden=512, num_heads=4, num_kv_heads=4, vocabulary=1024)
BATCH = dict.fromkeys(("inputs", "targets"), jax.ShapeDtypeStruct((16, 1024), "int32"))
FLOAT8 = {"precision": "float8", "console": Console(quiet=True)}


def create_model():
    return Llama(2, "scan", SHAPE)


def make_trainer(gpu, **options):
    options = FLOAT8 | {"mesh": {"fsdp": 4}, "devices": gpu_devices(gpu, 4)} | options
    return jdml.Trainer(create_model, cross_entropy, optax.sgd(0.1), BATCH, **options)


def test_kernels_and_gathers():
    compiled = make_trainer("h100", accumulate=2, remat="dots").lower().compile()
    kernels = estimate_step_time(compiled).kernels
    in_float8 = [x for x in kernels if x.dtype.startswith("f8")]
    assert len(in_float8) == compiled.as_text().count('target="__cublas$lt$matmul$f8"')
    # No projection is missing, and none is recomputed.
    num_weights = 2 * (4 * 256 * 256 + 3 * 256 * 512)
    assert sum(x.runs * x.flops for x in in_float8) == 6 * num_weights * (16 * 1024 / 4)
    assert re.search(r"f8e4m3fn\[.* all-gather", compiled.as_text())


def test_tensor_parallelism_sends_no_more_than_in_bfloat16():
    sent = []
    for precision in (None, "float8"):
        trainer = make_trainer("h100", mesh={"model": 4}, precision=precision)
        sent.append(estimate_step_time(trainer.lower().compile()).bytes_within_nodes)
    assert sent[1] < 1.01 * sent[0]


def test_an_a100_is_refused():
    message = r"needs a GPU of compute capability 8\.9.*A100.*Pass precision='bfloat16'"
    with pytest.raises(ValueError, match=message):
        make_trainer("a100")
    step = jdml.jit(cross_entropy, devices=gpu_devices("a100", 4), **FLOAT8)
    with pytest.raises(ValueError, match=message):
        step.lower(nnx.eval_shape(create_model), BATCH)
