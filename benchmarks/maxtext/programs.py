"""Compiles a lowered step in the same way for both libraries, and stores it for analysis."""

import json
from pathlib import Path

import jax

from jdml.sharding import ASYNCHRONOUS_ON_GPU, WITHOUT_GPUS
from jdml.sharding.programs.gpus import FAST_COMPILE_OPTIONS
from jdml.sharding.programs.memory import peak_bytes


def save(lowered: jax.stages.Lowered, path: Path) -> None:
    """Writes the program's text and the bytes that it needs on a device, as JSON."""
    program = lowered.compile(WITHOUT_GPUS | FAST_COMPILE_OPTIONS | ASYNCHRONOUS_ON_GPU)
    path.write_text(json.dumps({"memory": peak_bytes(program), "text": program.as_text()}))
