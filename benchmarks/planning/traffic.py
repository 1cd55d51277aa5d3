"""The bytes that the planner predicts for unchanged models, beside those of the compiled steps.

    .venv-3.14-gpu/bin/python -m benchmarks.planning.traffic

The steps are compiled for H100s, which needs no GPU, and takes about 20 seconds each. All have
bfloat16 matmuls. They use SGD, which sends the same bytes as AdamW, and compiles faster.

*Covered* is the share of FSDP's time between nodes during which the schedule runs matmuls, both at
their peaks. The steps use cuBLAS for all matmuls; Triton's can cover less.
"""

import functools
import math
import os
from collections.abc import Callable
from typing import Any, NamedTuple

os.environ["JAX_PLATFORMS"] = "cpu"

import jax
import optax
import tyro

from benchmarks.memory.models import Gpt2, Llama, LlamaShape, cross_entropy
from benchmarks.planning.trainers import make_trainer, predict
from benchmarks.scaling.experts import Qwen, balanced_cross_entropy
from benchmarks.scaling.jobs import MODELS
from jdml import Trainer
from jdml.compiler.costs.chips.hardware import CHIPS
from jdml.compiler.costs.schedule.estimate import replay_schedule
from jdml.sharding import compiling_without_gpus, gpu_devices, overlap
from jdml.sharding.programs.gpus import FAST_COMPILE_OPTIONS, GPUS_PER_NODE


class Step(NamedTuple):
    """A model, the shape of its batch, and all that the Trainer would otherwise choose."""

    create: Callable[[], Any]
    tokens: tuple[int, int]
    mesh: dict[str, int]
    remat: str
    accumulate: int = 1
    precision: str | None = None
    loss_fn: Callable[[Any, Any], jax.Array] = cross_entropy

    def make_trainer(self) -> Trainer:
        return make_trainer(
            self.create,
            self.loss_fn,
            optax.sgd(0.1),
            dict.fromkeys(("inputs", "targets"), jax.ShapeDtypeStruct(self.tokens, "int32")),
            devices=gpu_devices("h100", math.prod(self.mesh.values())),
            memory=1e13,  # Nothing is chunked, and there is no search.
            compiler_options=FAST_COMPILE_OPTIONS,
            **{x: getattr(self, x) for x in ("mesh", "remat", "accumulate", "precision")},
        )


LLAMAS = {
    name: functools.partial(Llama, n, "scan", shape)
    for name, (n, shape) in MODELS.items()
    if isinstance(shape, LlamaShape)
}
TWO_LAYERS = functools.partial(Llama, 2, "loop")
qwen_step = functools.partial(Step, Qwen, loss_fn=balanced_cross_entropy)
STEPS = {
    "8B-data": Step(LLAMAS["8B"], (32, 4096), {"data": 4, "fsdp": 8}, "dots"),
    "8B-accumulate": Step(LLAMAS["8B"], (64, 4096), {"data": 2, "fsdp": 8}, "none", 4),
    "8B-model": Step(LLAMAS["8B"], (4, 4096), {"fsdp": 2, "model": 4}, "none"),
    "8B-seq": Step(LLAMAS["8B"], (2, 2**17), {"fsdp": 2, "seq": 4}, "full"),
    "8B-stage": Step(LLAMAS["8B"], (32, 4096), {"stage": 2, "fsdp": 4, "model": 2}, "full"),
    "70B-fsdp": Step(LLAMAS["70B"], (128, 8192), {"fsdp": 64}, "full", 2),
    "70B-model": Step(LLAMAS["70B"], (512, 8192), {"fsdp": 32, "model": 8}, "full"),
    "405B": Step(LLAMAS["405B"], (512, 8192), {"fsdp": 512, "seq": 2}, "full"),
    "loop": Step(TWO_LAYERS, (16, 4096), {"data": 2, "fsdp": 8}, "none"),
    "loop-remat": Step(TWO_LAYERS, (16, 4096), {"fsdp": 4, "model": 2}, "full"),
    "gpt2": Step(lambda: Gpt2(12, "scan"), (128, 1024), {"data": 16}, "none", 1, "bfloat16"),
    "moe-fsdp": qwen_step((128, 4096), {"data": 4, "fsdp": 16}, "full"),
    "moe-expert": qwen_step((128, 4096), {"data": 4, "fsdp": 2, "expert": 8}, "full"),
    "moe-accumulate": qwen_step((128, 4096), {"fsdp": 8, "expert": 8}, "dots", 2),
}


def compile_step(trainer: Trainer) -> str:
    with compiling_without_gpus():
        return trainer.lower().compile().as_text()


def compare_bytes(trainer: Trainer, hlo: str) -> tuple[float, float]:
    """Returns the predicted and the compiled bytes that a GPU sends in a step."""
    predicted = sum(x.sent_bytes for x in predict(trainer).exchanges)
    compiled = replay_schedule(hlo, CHIPS["h100"], trainer.mesh)
    return predicted, compiled.bytes_within_nodes + compiled.bytes_between_nodes


def measure_slow_overlap(hlo: str, mesh: jax.sharding.Mesh) -> float | None:
    """Returns the share of FSDP's time between nodes that matmuls cover, without those in cuDNN.

    The result is None if FSDP stays within nodes.
    """
    chip, nodes = CHIPS["h100"], [x.id // GPUS_PER_NODE for x in mesh.devices.flat]
    covered = total = 0.0
    for scheduled in overlap(hlo, mesh):
        x = scheduled.collective
        if x.axes in (("fsdp",), ("fsdp", "seq")) and x.kind in ("all-gather", "reduce-scatter"):
            between_nodes = (len({nodes[i] for i in x.groups[0]}) - 1) / (x.group_size - 1)
            seconds = between_nodes * x.sent_bytes / chip.slow_bandwidth
            total += (x.count or 1) * seconds
            covered += (x.count or 1) * min(seconds, scheduled.flops / chip.flops)
    return covered / total if total else None


def describe(trainer: Trainer, hlo: str) -> str:
    predicted, compiled = compare_bytes(trainer, hlo)
    line = f"{predicted / 1e9:.2f} GB predicted, {compiled / 1e9:.2f} GB compiled"
    line += f" ({predicted / compiled - 1:+.1%})"
    covered = measure_slow_overlap(hlo, trainer.mesh)
    return line if covered is None else f"{line}; matmuls cover {covered:.0%} of FSDP between nodes"


def main(names: tuple[str, ...] = tuple(STEPS)) -> None:
    """Prints a line for each step.

    Args:
      names: The steps.
    """
    if unknown := sorted(set(names) - set(STEPS)):
        raise SystemExit(f"--names: got {unknown[0]}; expected some of {', '.join(STEPS)}")
    for name in names:
        trainer = STEPS[name].make_trainer()
        print(f"{name}: {describe(trainer, compile_step(trainer))}", flush=True)


if __name__ == "__main__":
    tyro.cli(main)
