"""A process of ``benchmarks.transformer``, which runs and times a training step on request."""

import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.harness.crew import serve
from benchmarks.step_time.transformer import FAMILIES, MODELS, draw_tokens, jdml_step, torch_step

_step: list[Callable[[], float]] = []


def prepare_torch(shape: str, dtype: str, weights: str, threads: int, compiled: bool) -> None:
    """Prepares the step in PyTorch."""
    import torch

    torch.set_num_threads(threads)
    torch.set_flush_denormal(shape in FAMILIES)  # strong decays give such numbers; XLA flushes them
    size, batch, seq = MODELS[shape]
    tokens = draw_tokens(size, batch, seq)
    source = Path(weights).parent if shape in FAMILIES else dict(np.load(weights))
    _step.append(torch_step(size, source, tokens, dtype, compiled=compiled))


def prepare_jdml(shape: str, dtype: str, weights: str, threads: int, **options: Any) -> None:
    """Prepares the step in jdml; XLA uses as many threads as there are cores."""
    del threads
    size, batch, seq = MODELS[shape]
    tokens = draw_tokens(size, batch, seq)
    _step.append(jdml_step(size, dict(np.load(weights)), tokens, dtype, **options))


def step(processor_time: bool) -> tuple[float, float]:
    """Seconds of a step, and its loss."""
    clock = time.process_time if processor_time else time.perf_counter
    start = clock()
    loss = _step[0]()
    return clock() - start, loss


if __name__ == "__main__":
    serve({"prepare_torch": prepare_torch, "prepare_jdml": prepare_jdml, "step": step})
