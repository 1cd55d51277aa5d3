"""The formulas compared with programs that the TPU compiler has compiled for the same steps.

``python -m benchmarks.planning.plan`` writes the compiler's figures to ``compiled.json``;
``test_tpu_compile.py`` compiles some of them again.

Memory depends on the compiler's version. The record comes from an earlier jdml, with libtpu 0.0.50
and 0.0.51. It omits v4, TPU7x, experts on TPUs, pipelines with tensor parallelism, schedules other
than 1F1B, and the workspace and FLOPs of cuDNN's attention.
"""

import pytest

from benchmarks.harness.largest_exchange import largest
from benchmarks.planning.plan import CASES, SCALE, listed_flops, read_record
from jdml.plan.report.tables import predicted_bytes_by_axis

RECORD = read_record()
PUBLISHED = [name for name in SCALE if name in RECORD]

ROUGH = {
    # The compiler pads the head's gradients with 9 % more rows and sends these too.
    ("stages-fsdp", "fsdp"): 0.08,
}
"""Where the formulas miss by more than they may elsewhere."""


def test_at_least_eight_configurations():
    assert len(RECORD) >= 8
    assert RECORD.keys() <= CASES.keys()
    assert len(PUBLISHED) >= 5


@pytest.mark.slow
@pytest.mark.parametrize("name", RECORD)
def test_memory_within_a_tenth(name):
    case, layout = CASES[name]
    memory, compiled = case.predict(layout).memory, RECORD[name]["memory"]
    assert memory.parameters == compiled["parameters"]
    assert memory.gradients == compiled["gradients"]
    assert memory.optimiser == pytest.approx(compiled["optimiser"], rel=0.02)
    assert memory.total == pytest.approx(sum(compiled.values()), rel=0.10)


@pytest.mark.parametrize("name", RECORD)
def test_bytes_within_a_twentieth(name):
    case, layout = CASES[name]
    predicted, compiled = (
        predicted_bytes_by_axis(case.predict(layout)),
        RECORD[name]["sent_by_axis"],
    )
    total = sum(compiled.values())
    # Only the loss and norms are summed over several axes at once.
    for axis, sent in compiled.items():
        assert sent < 0.01 * total or axis in predicted, axis
    for axis, sent in predicted.items():
        # The recorded step is one in which models are exchanged.
        times = case.algorithm.every if axis == "data" else 1
        if max(sent * times, compiled[axis]) < 0.01 * total:
            continue
        assert sent * times == pytest.approx(compiled[axis], rel=ROUGH.get((name, axis), 0.05)), (
            axis
        )


@pytest.mark.parametrize("name", RECORD)
def test_products(name):
    case, layout = CASES[name]
    assert listed_flops(case, layout) == pytest.approx(RECORD[name]["flops"], rel=0.03)


@pytest.mark.parametrize("name", PUBLISHED)
def test_published_shapes_fit_and_a_chip_holds_its_share(name):
    case, layout = CASES[name]
    memory = RECORD[name]["memory"]
    assert sum(memory.values()) < case.topology.chip.memory
    share = 4 * case.config.num_params / (layout.fsdp * layout.model)
    # Norms are not sharded over ``model``.
    assert memory["parameters"] == pytest.approx(share, rel=0.001)


@pytest.mark.parametrize("name", PUBLISHED)
def test_published_shapes_exchange_no_more_than_a_layer_at_once(name):
    case, layout = CASES[name]
    found = largest(RECORD[name]["collectives"], case.config, layout, case.batch, case.seq)
    assert found.keys() == {"parameters", "activations"}
    assert all(one.layers <= 1 for one in found.values()), found


def test_more_copies_of_the_model_cost_a_chip_nothing():
    """With the same load per chip on 64 to 1,024 chips, memory and compile time do not grow."""
    names = ["llama3-8b-64", "llama3-8b-256", "llama3-8b-1024"]
    entries = [RECORD[name] for name in names if name in RECORD]
    assert len(entries) > 1
    sizes = [sum(entry["memory"].values()) for entry in entries]
    assert max(sizes) < 1.02 * sizes[0]
    seconds = [entry["compile_cpu_seconds"] for entry in entries]
    assert max(seconds) < 1.5 * min(seconds)
