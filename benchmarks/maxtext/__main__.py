"""The estimated time of a training step on eight H100s, for jdml and for MaxText; needs no GPU.

    python -m venv .venv-maxtext && .venv-maxtext/bin/pip install --no-deps maxtext==0.2.7
    .venv-maxtext/bin/pip install -r benchmarks/maxtext/requirements.txt
    make install-gpu
    .venv-3.14-gpu/bin/python -m benchmarks.maxtext --python .venv-maxtext/bin/python

Each library lowers its own step in its own process, with one row of 4,096 tokens a GPU, bfloat16
matmuls, float32 parameters, AdamW with clipping, and cuDNN's attention. The same compiler compiles
both with the same options, and ``jdml.plan.estimate_step_time`` replays them. Nothing runs.

MaxText's settings are those of its files for GPUs, with the layers' dim first and one kernel for
queries, keys and values, which lower its time.

The cases with experts, ``capacity`` and ``dropless``, run only if they are named, because they do
not show MaxText at its best. Its dropless kernels (Transformer Engine, Tokamax) hide their work
from the compiler, so it moves the tokens by one-hot matmuls here.
"""

import json
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

import tyro
from rich.table import Table

from benchmarks.harness.machine import console_of_tables
from jdml.compiler.costs.schedule.estimate import estimate_step_time
from jdml.compiler.costs.schedule.rates import Rates
from jdml.compiler.costs.schedule.step_time import Kernel, StepTime

NUM_GPUS = 8

OURS = f"--batch {NUM_GPUS} --seq-len 4096 --steps 1000 --mesh.data 1"
THEIRS = (
    "per_device_batch_size=1 max_target_length=4096 attention=cudnn_flash_jax packing=false "
    "dataset_type=synthetic enable_checkpointing=false enable_dropout=false param_scan_axis=0"
)
LLAMA = f"{OURS} --preset llama3-8b --vocab-size 128256 --mesh.fsdp {NUM_GPUS}"
THEIR_LLAMA = f"{THEIRS} model_name=llama3.1-8b fused_qkv=true"
# Half of the layers of Qwen3-30B-A3B, whose state alone would fill eight GPUs.
QWEN = (
    f"{OURS} --model.num-layers 24 --model.embed-dim 2048 --model.num-heads 32 "
    "--model.num-kv-heads 4 --model.head-dim 128 --model.query-key-norm --model.mlp-dim 768 "
    "--model.num-experts 128 --model.experts-per-token 8 --model.max-seq-len 4096 "
    f"--vocab-size 151936 --mesh.expert {NUM_GPUS} --model.remat full"
)
THEIR_QWEN = (
    f"{THEIRS} model_name=qwen3-30b-a3b override_model_config=true base_num_decoder_layers=24 "
    f"ici_fsdp_parallelism=1 ici_expert_parallelism={NUM_GPUS} remat_policy=full megablox=false "
    "sparse_matmul=false capacity_factor=1.0 load_balance_loss_weight=0.01"
)
PROGRAMS = {
    "jdml-dense-full": f"{LLAMA} --model.remat full",
    "maxtext-dense-full": f"{THEIR_LLAMA} remat_policy=full",
    "jdml-dense-dots": f"{LLAMA} --model.remat dots",
    "maxtext-dense-dots": f"{THEIR_LLAMA} remat_policy=minimal_with_context",
    "jdml-capacity": f"{QWEN} --model.capacity-factor 1",
    "maxtext-capacity": THEIR_QWEN,
    "jdml-dropless": QWEN,
}
PAIRS = {
    "dense-full": "dense-full",
    "dense-dots": "dense-dots",
    "capacity": "capacity",
    "dropless": "capacity",
}
"""For each program of jdml, that of MaxText."""


class Program(NamedTuple):
    time: StepTime
    memory: int


def program(name: str, python: Path, folder: Path) -> Program:
    """Compiles the program, unless the folder has it."""
    path = folder / f"{name}.json"
    if not path.exists():
        start = [sys.executable, "-m", "benchmarks.maxtext.own"]
        if name.startswith("maxtext"):
            # MaxText imports clients of cloud services; it gets no network.
            start = ["unshare", "--map-root-user", "--net", python, "-m", "benchmarks.maxtext.peer"]
        command = [*start, path, str(NUM_GPUS), *PROGRAMS[name].split()]
        with path.with_suffix(".log").open("w") as log:
            if subprocess.run(command, stdout=log, stderr=log, check=False).returncode:
                sys.exit(f"{name} did not compile; see {log.name}")
    stored = json.loads(path.read_text())
    return Program(estimate_step_time(stored["text"], f"h100:{NUM_GPUS}"), stored["memory"])


def profile(name: str, found: Program, number: int) -> Table:
    """The kernels that take the most time beyond that of their matmuls."""

    def beyond(one: Kernel) -> float:
        return one.total_seconds - one.runs * one.flops / Rates(found.time.chip).matmul()

    table = Table("ms beyond matmuls", "runs", "result", "source", title=name)
    for one in sorted(found.time.kernels, key=beyond, reverse=True)[:number]:
        result = one.result.partition("{")[0].lstrip("(").replace("[", " ").rstrip("]")
        table.add_row(f"{1e3 * beyond(one):.2f}", f"{one.runs:g}", result, one.source[-60:])
    return table


def main(
    python: Path,
    cases: tuple[str, ...] = ("dense-full", "dense-dots"),
    folder: Path = Path("runs/maxtext"),
    top: int = 0,
) -> None:
    """Prints the estimates.

    Args:
      python: The interpreter of MaxText's environment.
      cases: The programs of jdml to compare.
      folder: Keeps the compiled programs; delete one to compile it again.
      top: Number of kernels to list for each program.
    """
    if unknown := set(cases) - set(PAIRS):
        sys.exit(f"--cases: expected some of {', '.join(PAIRS)}, got {', '.join(sorted(unknown))}")
    folder.mkdir(parents=True, exist_ok=True)
    console = console_of_tables()
    table = Table("program", "TFLOP", "GB moved", "estimate, ms", "/ MaxText", "memory, GB")
    for case in cases:
        names = f"jdml-{case}", f"maxtext-{PAIRS[case]}"
        both = [program(name, python, folder) for name in names]
        for name, found in zip(names, both, strict=True):
            table.add_row(
                name,
                f"{found.time.flops / 1e12:.1f}",
                f"{found.time.moved_bytes / 1e9:.0f}",
                f"{1e3 * found.time.seconds:.1f}",
                f"{found.time.seconds / both[1].time.seconds:.2f}",
                f"{found.memory / 1e9:.1f}",
            )
            if top:
                console.print(profile(name, found, top))
    console.print(table)


if __name__ == "__main__":
    tyro.cli(main)
