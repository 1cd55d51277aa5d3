"""Compares the planner's predictions with programs compiled for TPUs and GPUs.

    python -m benchmarks.plan                  # the small cases; a minute or two each
    python -m benchmarks.plan llama3-8b-64 …   # some by name
    python -m benchmarks.plan --show           # the record, without compiling

The programs are compiled ahead of time with libtpu or, for the cases ``gpu-…``, with JAX's CUDA
plugin; neither needs its chips. The results are stored in ``tests/plan/compiled.json``, with which
the tests compare the formulas on any machine.
"""

import argparse
import dataclasses
import json
from pathlib import Path
from typing import Any

import jax
from rich.table import Table

from benchmarks.harness.largest_exchange import largest
from benchmarks.harness.machine import console_of_tables, machine
from jdml.compiler.costs.algorithm import parse_algorithm
from jdml.compiler.costs.ticks import get_pipeline_ticks
from jdml.compiler.pipeline.timetable import BRANCHES
from jdml.models import TransformerConfig
from jdml.models.transformer.presets import llama3
from jdml.plan import Case, Compiled, Layout, parse_topology
from jdml.plan.compiling.run import explain_missing_compiler
from jdml.plan.decoder.flops import ChipFlops, count_attention_pairs, predict_flops
from jdml.plan.report.tables import (
    MEMORY_CATEGORIES,
    compiled_bytes_by_axis,
    compiled_traffic,
    predicted_bytes_by_axis,
)
from jdml.runtime.storage import replace_text

RECORD = Path(__file__).resolve().parents[2] / "tests/plan/compiled.json"

_SMALL = TransformerConfig(
    vocab_size=16_384,
    num_layers=3,
    embed_dim=1024,
    num_heads=8,
    num_kv_heads=4,
    head_dim=128,
    mlp_dim=3072,
    dtype="bfloat16",
    remat="full",
    attention="full",
)
_8B, _70B = (llama3(size, remat="full", attention="full") for size in ("8b", "70b"))


def _case(
    config: TransformerConfig,
    topology: str,
    layout: Layout,
    batch: int,
    seq: int,
    algorithm: str = "exact",
) -> tuple[Case, Layout]:
    made = Case(config, parse_topology(topology), batch, seq, parse_algorithm(algorithm))
    return made, layout


SMALL = {
    "fsdp": _case(_SMALL, "v5e:4x4", Layout(4, 4, 1), 32, 512),
    "fsdp-tensor": _case(_SMALL, "v5e:4x4", Layout(2, 2, 4), 16, 1024),
    "v5p": _case(_SMALL, "v5p:2x2x4", Layout(1, 4, 4), 16, 1024),
    "v6e": _case(_SMALL, "v6e:4x4", Layout(1, 4, 4), 16, 1024),
    "fsdp-torus": _case(_SMALL, "v5e:4x4", Layout(1, 16, 1), 16, 1024),
    "slices-int8": _case(_SMALL, "2*v5e:4x4", Layout(2, 4, 4), 32, 1024, "int8"),
    "slices-exact": _case(_SMALL, "2*v5e:4x4", Layout(2, 16, 1), 32, 1024),
    "diloco": _case(_SMALL, "v6e:4x4", Layout(4, 4, 1), 32, 1024, "diloco:100"),
    "dots-tensor": _case(
        dataclasses.replace(_SMALL, remat="dots"), "v5e:4x4", Layout(4, 1, 4), 16, 1024
    ),
    "data": _case(_SMALL, "v5e:2x4", Layout(8, 1, 1), 16, 512),
}
"""Small models, sharded over data × fsdp × model."""

_FOUR = dataclasses.replace(_SMALL, num_layers=4, max_seq_len=65_536)
_GATHER = dataclasses.replace(_FOUR, attention="gather", seq_order="zigzag", flatten_tokens=False)
_ULYSSES = dataclasses.replace(_FOUR, attention="ulysses", flatten_tokens=False)
_EXPERTS = dataclasses.replace(_FOUR, num_experts=8, experts_per_token=2, mlp_dim=1536)

FURTHER = {
    "stages": _case(_FOUR, "v5e:4x4", Layout(4, stage=4, micro_batches=8), 64, 1024),
    "stages-fsdp": _case(_FOUR, "v5e:4x4", Layout(fsdp=4, stage=4, micro_batches=8), 64, 1024),
    "ring": _case(_FOUR, "v5e:4x4", Layout(fsdp=4, seq=4), 8, 4096),
    "gather": _case(_GATHER, "v5e:4x4", Layout(fsdp=4, seq=4), 8, 4096),
    "ulysses": _case(_ULYSSES, "v5e:4x4", Layout(fsdp=4, seq=4), 8, 4096),
    "experts": _case(_EXPERTS, "v5e:4x4", Layout(fsdp=4, expert=4), 32, 1024),
}
"""Small models with pipeline stages, sharded sequences and experts."""

SCALE = {
    "llama3-8b-64": _case(_8B, "v5p:4x4x4", Layout(1, 16, 4), 64, 4096),
    "llama3-8b-256": _case(_8B, "v5p:4x8x8", Layout(4, 16, 4), 256, 4096),
    "llama3-8b-1024": _case(_8B, "v5p:8x8x16", Layout(16, 16, 4), 1024, 4096),
    "llama3-8b-v5e-256": _case(_8B, "v5e:16x16", Layout(1, 256, 1), 256, 4096),
    "llama3-70b-1024": _case(_70B, "v5p:8x8x16", Layout(1, 128, 8), 512, 4096),
    "llama3-70b-slices": _case(_70B, "2*v5p:8x8x8", Layout(2, 64, 8), 512, 4096),
}
"""Published models on pods; several minutes each. The first three have the same load per chip and
shard the model in the same way, on 64, 256 and 1,024 chips."""

_ON_GPUS = dataclasses.replace(_SMALL, num_layers=8, attention="auto", remat="dots")
_MIXTURE = dataclasses.replace(_ON_GPUS, num_experts=8, capacity_factor=1.0, remat="full")
_8B_ON_GPUS = llama3("8b", remat="full", dtype="bfloat16")

GPUS = {
    "gpu-data": _case(_ON_GPUS, "a100:8", Layout(8), 32, 2048),
    "gpu-fsdp": _case(_ON_GPUS, "h100:8", Layout(fsdp=8), 32, 2048),
    "gpu-nodes": _case(_ON_GPUS, "h100:16", Layout(2, 4, 2), 32, 2048),
    "gpu-experts": _case(_MIXTURE, "h100:8", Layout(fsdp=2, expert=4), 32, 2048),
    "gpu-llama3-8b": _case(_8B_ON_GPUS, "h100:16", Layout(1, 8, 2), 16, 4096),
}
"""Models with cuDNN's attention, on one and on two nodes of GPUs."""

CASES = {**SMALL, **FURTHER, **SCALE, **GPUS}


def entry_of(found: Compiled) -> dict[str, Any]:
    """The entry of a program in the record."""
    return {
        "memory": {name: getattr(found.memory, name) for name in MEMORY_CATEGORIES},
        "flops": found.flops,
        "collectives": compiled_traffic(found),
        "sent_by_axis": compiled_bytes_by_axis(found),
        "compile_seconds": round(found.seconds, 1),
        "compile_cpu_seconds": round(found.cpu_seconds, 1),
    }


def listed_flops(case: Case, layout: Layout) -> float:
    """FLOPs in the text of a program; in a pipeline every tick counts as B with the loss."""
    work = predict_flops(case.on_chip(layout))
    if layout.stage == 1:
        return work.total - _in_kernels(case, layout, work)
    ticks = get_pipeline_ticks(layout)
    share = ticks.num_ticks / ticks.count_ops(BRANCHES.index("B"))
    return share * (work.backward + work.head)


def _in_kernels(case: Case, layout: Layout, work: ChipFlops) -> float:
    """FLOPs of fused attention and of experts' products, which the compilers hide in kernels."""
    config = case.config
    if config.attention == "auto":
        pairs = (
            count_attention_pairs(config, layout, case.seq) * case.batch / layout.num_batch_shards
        )
        scores = pairs * config.num_heads * config.head_dim * config.num_layers / layout.model
        return (4 + 14 + 4 * (config.recomputes == "full")) * scores
    if config.num_experts is None:
        return 0.0
    met = case.config.experts_per_token
    one_more = dataclasses.replace(case.config, experts_per_token=met + 1)
    step = dataclasses.replace(case.on_chip(layout), config=one_more)
    return met * (predict_flops(step).total - work.total)


def read_record() -> dict[str, Any]:
    return json.loads(RECORD.read_text(encoding="utf-8")) if RECORD.is_file() else {}


def table_of(record: dict[str, Any]) -> Table:
    """A table of the ratios of predicted to compiled values."""
    table = Table(title="A chip's share of a step: compiled, and predicted / compiled")
    for name in ("case", "chips", "mesh"):
        table.add_column(name)
    for name in ("GB", "ratio", "MB sent", "ratio", "GFLOP", "ratio", "MB, largest", "compiled, s"):
        table.add_column(name, justify="right")
    for name, (case, layout) in CASES.items():
        if name not in record:
            continue
        entry, predicted = record[name], case.predict(layout)
        held = sum(entry["memory"].values())
        sent = sum(entry["sent_by_axis"].values())
        table.add_row(
            name,
            str(case.topology),
            layout.mesh,
            f"{held / 1e9:.3f}",
            f"{predicted.memory.total / held:.3f}",
            f"{sent / 1e6:,.0f}",
            f"{sum(predicted_bytes_by_axis(predicted).values()) / sent:.3f}",
            f"{entry['flops'] / 1e9:,.0f}",
            f"{listed_flops(case, layout) / entry['flops']:.3f}",
            f"{max(row.get('largest', 0) for row in entry['collectives']) / 1e6:,.1f}",
            "" if entry["compile_seconds"] is None else f"{entry['compile_seconds']:.0f}",
        )
    return table


def table_of_scale(record: dict[str, Any]) -> Table:
    """A table of published models on pods: memory, and the largest exchange of a chip."""
    table = Table(title="Published shapes on pods: a chip's share, and a layer's")
    for name in ("case", "chips", "data × fsdp × model"):
        table.add_column(name)
    for name in (
        "parameters, GB",
        "/ (total / shards)",
        "GB in all",
        "of",
        "largest of parameters, MB",
        "/ a layer's",
        "of activations, MB",
        "/ a layer's",
        "compiled, s",
        "of a processor",
    ):
        table.add_column(name, justify="right")
    for name, (case, layout) in SCALE.items():
        if name not in record:
            continue
        entry = record[name]
        memory = entry["memory"]
        shards = layout.fsdp * layout.model
        rows = [row for row in entry["collectives"] if "largest" in row]
        found = largest(rows, case.config, layout, case.batch, case.seq)
        cells = [
            cell
            for kind in ("parameters", "activations")
            for cell in (
                (f"{found[kind].row['largest'] / 1e6:,.0f}", f"{found[kind].layers:.2f}")
                if kind in found
                else ("", "")
            )
        ]
        table.add_row(
            name,
            str(case.topology),
            " × ".join(map(str, layout.sizes.values())),
            f"{memory['parameters'] / 1e9:.3f}",
            f"{memory['parameters'] / (4 * case.config.num_params / shards):.4f}",
            f"{sum(memory.values()) / 1e9:.1f}",
            f"{case.topology.chip.memory / 1e9:.1f}",
            *cells,
            f"{entry['compile_seconds']:.0f}",
            f"{entry['compile_cpu_seconds']:.0f}" if "compile_cpu_seconds" in entry else "",
        )
    return table


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.plan")
    parser.add_argument("names", nargs="*", help=f"of {', '.join(CASES)}; the small ones")
    parser.add_argument("--show", action="store_true", help="the record, without compiling")
    options = parser.parse_args()
    unknown = set(options.names) - CASES.keys()
    if unknown:
        parser.error(f"{', '.join(sorted(unknown))}: expected some of {', '.join(CASES)}")
    jax.config.update("jax_platforms", "cpu")
    jax.config.update("jax_enable_compilation_cache", False)
    console = console_of_tables()
    if not options.show:
        for name in options.names or SMALL:
            case, layout = CASES[name]
            if reason := explain_missing_compiler(case.topology):
                print(f"{name}: skipped, {reason}")
                continue
            entry = entry_of(case.compile(layout))
            record = {**read_record(), name: entry}
            replace_text(RECORD, json.dumps(dict(sorted(record.items())), indent=1) + "\n")
            print(f"{name}: compiled in {entry['compile_seconds']} s", flush=True)
    console.print(table_of(read_record()))
    console.print(table_of_scale(read_record()))
    console.print(machine("jax", "libtpu"))


if __name__ == "__main__":
    main()
