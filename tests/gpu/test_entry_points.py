"""On two nodes of H100s, ``jdml.jit`` has the Trainer's memory, traffic and overlap."""

import jax
import pytest

from benchmarks.zoo import ZOO
from benchmarks.zoo.model import Data, assemble, weight
from jdml.compiler.gradient_passes.auto_sharding.traffic import total_bytes
from jdml.sharding import overlap
from jdml.sharding.programs.gpus import FAST_COMPILE_OPTIONS
from tests.compiler.entry_points import SETUPS, InJit, InTrainer, measure_costs
from tests.gpu.programs import gpu_mesh

pytestmark = pytest.mark.slow


def deep_mlp(large):
    """Unlike the zoo's loops, it has enough large layers for several rounds of exchanges."""

    def loss(layers, x, pin):
        for up, down in layers:
            x += jax.nn.relu(x @ up) @ down
        return (x**2).mean()

    layers = [(weight((2048, 8192)), weight((8192, 2048)))] * 12
    return assemble(loss, layers, Data((64, 2048, 2048)), large)


MODELS = {"unrolled": deep_mlp, "scanned": ZOO["gpt_scan"]}


def measure(entry_point, model, setup):
    """Returns the costs, and the share of the bytes between nodes that overlap a matmul."""
    entry = entry_point(model, setup, precision="bfloat16", compiler_options=FAST_COMPILE_OPTIONS)
    compiled = entry.lowered.compile()
    sent = [x for x in overlap(compiled, entry.mesh) if "data" in (x.collective.axes or ())]
    overlapped = total_bytes(x.collective for x in sent if x.flops)
    return measure_costs(compiled, entry.mesh), overlapped / total_bytes(x.collective for x in sent)


@pytest.mark.parametrize("setup", SETUPS)
@pytest.mark.parametrize("name", MODELS)
def test_both_entry_points_compile_alike(name, setup):
    must_overlap = name == "unrolled" and setup not in ("accumulate", "admm")
    model = MODELS[name](large=True)
    sizes = {"data": 2, "fsdp": 2, "model": 4} if setup == "tensor" else {"data": 2, "fsdp": 8}
    setup = SETUPS[setup]._replace(mesh=gpu_mesh(sizes))
    trainer_costs, trainer_overlap = measure(InTrainer, model, setup)
    jit_costs, jit_overlap = measure(InJit, model, setup)
    assert jit_costs == pytest.approx(trainer_costs, rel=0.05)
    assert jit_overlap == pytest.approx(trainer_overlap, abs=0.1)
    assert jit_overlap > 0.2 or not must_overlap
