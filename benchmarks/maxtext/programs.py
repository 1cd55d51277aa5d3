"""Compiles a lowered step in the same way for both libraries, and stores it for analysis."""

import json
from pathlib import Path

import jax

from jdml.sharding import ASYNCHRONOUS_ON_GPU, WITHOUT_GPUS
from jdml.sharding.programs.gpus import QUICKLY


def save(lowered: jax.stages.Lowered, path: Path) -> None:
    """Writes the program's text and the bytes that it needs on a device, as JSON."""
    program = lowered.compile(WITHOUT_GPUS | QUICKLY | ASYNCHRONOUS_ON_GPU)
    sizes = program.memory_analysis()
    results = sizes.output_size_in_bytes - sizes.alias_size_in_bytes
    memory = sizes.argument_size_in_bytes + sizes.temp_size_in_bytes + results
    path.write_text(json.dumps({"memory": memory, "text": program.as_text()}))
