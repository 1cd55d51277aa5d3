"""FSDP in int8 sends half the bytes of bfloat16, and needs no more memory."""

import dataclasses

import pytest

from jdml.sharding import gpu_devices
from tests.gpu.programs import SMALL, compile_quickly, not_donated, repeated_waits
from tests.recipes.steps import fsdp_step, sent_over_fsdp


@pytest.mark.slow
def test_bytes_and_memory():
    shape, devices = dataclasses.replace(SMALL, num_layers=6), gpu_devices("h100", 4)
    (exact, mesh), (int8, _) = (fsdp_step(shape, codec, devices) for codec in ("none", "int8"))
    exact, int8 = compile_quickly(exact), compile_quickly(int8)
    sent = [sent_over_fsdp(program, mesh) for program in (int8, exact)]
    held = [program.memory_analysis().temp_size_in_bytes for program in (int8, exact)]
    assert sent[0] < 0.55 * sent[1]
    assert held[0] <= held[1]
    assert not_donated(int8) < 1000
    assert not repeated_waits(int8)
