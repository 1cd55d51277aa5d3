"""Exchanges inside the backward pass have products beside them in the schedule."""

import jax
import jax.numpy as jnp
import optax
import pytest
from jax.sharding import PartitionSpec as P

import jdml
from benchmarks.communication.overlap import CODECS, on_gpus
from benchmarks.communication.trainer_overlap import compile_step
from benchmarks.memory.models import Llama, LlamaShape, cross_entropy
from jdml.aggregate import mean_gradients
from jdml.communicate.codecs import int8
from jdml.compiler.reports.scan_overlap import describe_scan_overlap
from jdml.plan import Layout, estimate_step_time
from jdml.sharding import gpu_devices, overlap, overlap_options, scan_layers
from jdml.train import make_step
from tests.gpu.programs import ADAM, compile_quickly, decoder_step, gpu_mesh, placed, repeated_waits


def test_the_products_of_a_layer_do_not_wait_for_the_update_of_the_previous_one():
    """They would if XLA read their weights in the kernel of this update."""

    def layer(x, own, _):
        up, down = (own[name].astype(x.dtype) for name in ("up", "down"))
        return x + jnp.tanh(x @ up) @ down, None

    def loss(params, x, key):
        again = jax.checkpoint(layer, prevent_cse=False)
        return scan_layers(again, x, params)[0].astype(jnp.float32).mean(), {}

    mesh, exchange = gpu_mesh({"data": 8}), mean_gradients("data", int8())
    options = overlap_options(mesh)
    init, step = make_step(loss, ADAM, mesh, in_backward=exchange, compiler_options=options)
    kernel = jax.ShapeDtypeStruct((8, 2048, 2048), jnp.float32)
    x = placed(jax.ShapeDtypeStruct((8 * 8192, 2048), jnp.bfloat16), mesh, P("data"))
    compiled = compile_quickly(step.lower(init.abstract({"up": kernel, "down": kernel}), x))
    assert not repeated_waits(compiled)
    found = [one for one in overlap(compiled, mesh) if one.collective.loops]
    assert [one.collective.kind for one in found] == ["all-to-all", "all-gather"]
    assert found[1].flops


@pytest.mark.slow
def test_scanned_layers_hardly_wait_for_their_all_reduces():
    """Without recomputation, XLA's schedule still waits for two thirds of their time."""
    trainer = jdml.Trainer(
        lambda: Llama(8, "scan", LlamaShape(vocabulary=1024)),
        cross_entropy,
        optax.sgd(0.1),
        dict.fromkeys(("inputs", "targets"), jax.ShapeDtypeStruct((32, 4096), "int32")),
        mesh={"data": 4, "fsdp": 8},
        devices=gpu_devices("h100", 32),
        remat="full",
    )
    compiled = compile_quickly(trainer.lower())
    assert describe_scan_overlap(compiled, trainer.mesh).endswith("overlap with matmuls")
    exchanges = estimate_step_time(compiled).communication
    in_loop = [x for x in exchanges if x.axes == ("data",) and x.runs == 7]
    total_seconds = sum(x.runs * x.seconds for x in in_loop)
    assert sum(x.waiting_seconds for x in in_loop) < 0.4 * total_seconds


@pytest.mark.slow
def test_jdmls_options_put_products_beside_the_reduce_scatters_of_a_layer():
    sizes = {"embed_dim": 2048, "num_heads": 16, "head_dim": 128, "mlp_dim": 8192, "num_layers": 4}
    lowered, mesh = decoder_step(Layout(fsdp=8), seq=2048, remat="full", **sizes)

    def overlapped_share(options):
        found = overlap(compile_quickly(lowered, **options), mesh)
        found = [x for x in found if x.collective.kind == "reduce-scatter" and x.collective.loops]
        behind = sum(x.collective.sent_bytes for x in found if x.flops)
        return behind / sum(x.collective.sent_bytes for x in found)

    assert overlapped_share({}) == 0
    # XLA schedules two of the MLP's three gradients last, where nothing is left beside them.
    assert overlapped_share(overlap_options(mesh)) > 0.4


@pytest.mark.slow
@pytest.mark.parametrize(("chip", "share"), [("a100", 0.4), ("h100", 0.7)])
def test_the_share_of_a_large_decoders_bytes_that_overlap(chip, share):
    behind, total = on_gpus(chip, CODECS["int8, error feedback"]).sent
    assert behind > share * total


@pytest.mark.slow
def test_the_trainers_all_reduces_between_nodes_do_not_follow_all_reduce_scatters():
    ordered, unordered = (compile_step("fsdp", "plain", 2, unordered=x) for x in (False, True))
    assert unordered.by_axes["data",].beside == 0
    assert ordered.by_axes["data",].beside > 0.7
    assert ordered.by_axes["data",].sent == unordered.by_axes["data",].sent
    assert ordered.gigabytes < 1.05 * unordered.gigabytes
