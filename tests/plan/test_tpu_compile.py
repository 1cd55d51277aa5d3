"""Some programs are compiled again with libtpu, without a TPU."""

import dataclasses
import importlib.util

import pytest

from benchmarks.harness.largest_exchange import largest
from benchmarks.planning.plan import CASES, entry_of, read_record
from jdml.plan import Layout, parse_topology
from jdml.plan.report.tables import predicted_bytes_by_axis

pytestmark = [
    pytest.mark.tpu_compile,
    pytest.mark.skipif(importlib.util.find_spec("libtpu") is None, reason="libtpu not installed"),
]


def test_more_copies_cost_a_chip_nothing():
    """With the same load per chip on 16 and 256 chips, memory and compile time are about equal."""
    small, _ = CASES["fsdp-tensor"]
    found = []
    for shape, copies in (("4x4", 2), ("16x16", 32)):
        topology = parse_topology(f"v5e:{shape}")
        case = dataclasses.replace(small, topology=topology, batch=8 * copies, seq=512)
        layout = Layout(copies, 4, 2)
        found.append(entry_of(case.compile(layout)))
        # The compiler combines gradients of the workers as it chooses.
        rows = [row for row in found[-1]["collectives"] if row["axes"] != ["data"]]
        for one in largest(rows, case.config, layout, case.batch, case.seq).values():
            assert one.layers <= 1, one
    few, many = (sum(entry["memory"].values()) for entry in found)
    assert many < 1.02 * few
    assert found[1]["flops"] == found[0]["flops"]
    assert found[1]["compile_cpu_seconds"] < 2 * found[0]["compile_cpu_seconds"]


@pytest.mark.parametrize(
    "name",
    [
        "fsdp-torus",
        pytest.param("dots-tensor", marks=pytest.mark.slow),
        pytest.param("slices-int8", marks=pytest.mark.slow),
    ],
)
def test_the_compiler_says_what_the_record_says(name):
    case, layout = CASES[name]
    entry, recorded, predicted = (
        entry_of(case.compile(layout)),
        read_record()[name],
        case.predict(layout),
    )
    held = sum(entry["memory"].values())
    # Newer versions of the compiler need less temporary memory than the recorded one.
    assert predicted.memory.total == pytest.approx(sum(recorded["memory"].values()), rel=0.10)
    assert 0.75 * predicted.memory.total < held < 1.10 * predicted.memory.total
    assert entry["memory"]["activations"] == recorded["memory"]["activations"]
    assert entry["flops"] == recorded["flops"]
    for axis, sent in predicted_bytes_by_axis(predicted).items():
        assert sent == pytest.approx(entry["sent_by_axis"][axis], rel=0.05), axis
    share = 4 * case.config.num_params / (layout.fsdp * layout.model)
    assert entry["memory"]["parameters"] == pytest.approx(share, rel=0.001)
    rows = [row for row in entry["collectives"] if row["axes"] != ["data"]]
    found = largest(rows, case.config, layout, case.batch, case.seq)
    assert all(one.layers <= 1 for one in found.values()), found
    slow = [row for row in entry["collectives"] if row["slow"]]
    assert bool(slow) == (case.topology.num_slices > 1)
    assert all(row["axes"] == ["data"] for row in slow)


@pytest.mark.slow
def test_with_a_codec_the_stages_send_the_planners_bytes_and_need_little_more_memory():
    small, _ = CASES["stages"]
    sizes = {"vocab_size": 1024, "num_layers": 2, "embed_dim": 512, "mlp_dim": 512}
    config = dataclasses.replace(small.config, **sizes, num_heads=2, num_kv_heads=2)
    case = dataclasses.replace(
        small, config=config, topology=parse_topology("v5e:2x2"), batch=16, seq=256
    )
    exact = Layout(stage=2, fsdp=2, micro_batches=4)
    sent, memory = [], []
    for layout in (exact, dataclasses.replace(exact, pipeline_codec="int8")):
        entry = entry_of(case.compile(layout))
        sent.append(entry["sent_by_axis"]["stage"])
        memory.append(sum(entry["memory"].values()))
        assert sent[-1] == pytest.approx(
            predicted_bytes_by_axis(case.predict(layout))["stage"], rel=0.01
        )
    assert sent[1] < 0.52 * sent[0]  # of bfloat16
    # The codec works in f32 on one message, a chip's 2 × 256 tokens of a micro-batch.
    assert memory[1] - memory[0] < 4 * 2 * 256 * config.embed_dim
