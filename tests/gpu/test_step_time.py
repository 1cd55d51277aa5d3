"""The estimated step time reads the library calls that XLA's GPU compiler really emits."""

from pathlib import Path

import jax
import jax.numpy as jnp
import optax
import pytest
from rich.console import Console

import jdml
from benchmarks.memory.models import Llama, LlamaShape, cross_entropy
from benchmarks.published.__main__ import compile_run
from benchmarks.published.runs import RUNS
from jdml.compiler.costs.schedule.estimate import estimate_step_time
from jdml.sharding import gpu_devices, make_mesh
from jdml.sharding.programs.gpus import FAST_COMPILE_OPTIONS
from tests.gpu.programs import compile_quickly

pytestmark = pytest.mark.slow


def estimate_gradient(function, *shapes):
    mesh = make_mesh({"data": 1}, devices=gpu_devices("h100", 1))
    sharding = jax.NamedSharding(mesh, jax.P())
    arguments = [jax.ShapeDtypeStruct(shape, jnp.bfloat16, sharding=sharding) for shape in shapes]
    gradient = jax.grad(lambda arguments: jnp.sum(function(*arguments) ** 2))
    with jax.set_mesh(mesh):
        return estimate_step_time(compile_quickly(jax.jit(gradient).lower(arguments)))


def test_the_three_convolutions_of_cudnn_count():
    def convolve(image, kernel):
        return jax.lax.conv(image, kernel, (1, 1), "VALID")

    time = estimate_gradient(convolve, (8, 64, 34, 34), (128, 64, 3, 3))
    assert time.flops == 3 * 2 * (8 * 128 * 32 * 32) * (64 * 3 * 3)
    assert not time.unpriced


@pytest.mark.parametrize(
    ("mask", "visible"),
    [
        ({}, 1024 * 1024),
        ({"is_causal": True}, 1024 * 1025 / 2),
        ({"is_causal": True, "local_window_size": (127, 0)}, 1024 * 128 - 128 * 127 / 2),
    ],
)
def test_attention_counts_the_scores_that_its_mask_leaves(mask, visible):
    def attend(*arrays):
        return jax.nn.dot_product_attention(*arrays, implementation="cudnn", **mask)

    time = estimate_gradient(attend, (2, 1024, 8, 64), (2, 1024, 2, 64), (2, 1024, 2, 64))
    # Two matmuls forward and four backward. The estimate counts only half of the diagonal.
    assert time.model_flops == pytest.approx(6 * 2 * 2 * 8 * visible * 64, rel=1e-3)
    assert time.attention_forward_runs == 1


def test_explain_names_unfused_attention():
    shape = LlamaShape(width=256, hidden=256, num_heads=4, num_kv_heads=4, vocabulary=256)
    batch = dict.fromkeys(("inputs", "targets"), jax.ShapeDtypeStruct((2, 4096), "int32"))
    trainer = jdml.Trainer(
        lambda: Llama(2, "scan", shape),
        cross_entropy,
        optax.sgd(0.1),
        batch,
        devices=gpu_devices("h100", 1),
        fuse_attention=False,
        compiler_options=FAST_COMPILE_OPTIONS,
        console=Console(quiet=True),
    )
    (loss,) = (line for line in trainer.explain().lines if line.startswith("the largest loss"))
    assert "the unfused attention at" in loss
    assert loss.endswith("leave out fuse_attention=False")


def test_the_guide_shows_the_current_estimate_of_a_published_run():
    run = RUNS["llama2-70b"]
    guide = (Path(__file__).parents[2] / "benchmarks/gpu_estimates.md").read_text("utf-8")
    _, cells_after_published = guide.split(f"| {run.milliseconds:,} |")
    shown = float(cells_after_published.split("|")[0].replace(",", ""))
    # Another version of XLA may schedule a little differently. Contention alone is 2.4% of it.
    assert 1e3 * estimate_step_time(compile_run(run)).seconds == pytest.approx(shown, rel=0.01)
