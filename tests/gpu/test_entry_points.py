"""On two nodes of H100s, ``jdml.jit`` has the Trainer's memory, traffic and overlap."""

import pytest

from benchmarks.zoo import ZOO
from jdml.sharding import overlap
from jdml.sharding.auto.traffic import total_bytes
from jdml.sharding.programs.gpus import FAST_COMPILE_OPTIONS
from tests.compiler.entry_points import SETUPS, InJit, InTrainer, measure_costs
from tests.gpu.programs import gpu_mesh

pytestmark = pytest.mark.slow


def measure(entry_point, model, setup):
    """Returns the costs, and the share of the bytes between nodes that overlap a matmul."""
    entry = entry_point(model, setup, precision="bfloat16", compiler_options=FAST_COMPILE_OPTIONS)
    compiled = entry.lowered.compile()
    sent = [x for x in overlap(compiled, entry.mesh) if "data" in (x.collective.axes or ())]
    overlapped = total_bytes(x.collective for x in sent if x.flops)
    return measure_costs(compiled, entry.mesh), overlapped / total_bytes(x.collective for x in sent)


@pytest.mark.parametrize("setup", SETUPS)
@pytest.mark.parametrize("name", ["gpt_loop", "gpt_scan"])
def test_both_entry_points_compile_alike(name, setup):
    model = ZOO[name](large=True)
    sizes = {"data": 2, "fsdp": 2, "model": 4} if setup == "tensor" else {"data": 2, "fsdp": 8}
    setup = SETUPS[setup]._replace(mesh=gpu_mesh(sizes))
    trainer_costs, trainer_overlap = measure(InTrainer, model, setup)
    jit_costs, jit_overlap = measure(InJit, model, setup)
    assert jit_costs == pytest.approx(trainer_costs, rel=0.05)
    assert jit_overlap == pytest.approx(trainer_overlap, abs=0.1)
