"""Every file in configs/ is read, and its step compiles; for GPUs in tests/gpu/test_programs.py."""

import dataclasses
import importlib.util

import jax
import pytest

from jdml.plan import Layout, parse_topology
from jdml.plan.compiling.run import make_topology_mesh
from jdml.recipes.layout.layout import choose_layout, peak_flops
from tests.recipes.steps import CONFIGS, SMOLLM2, finetune_step, memory_of, options_in, train_step

NAMES = sorted(path.stem for path in CONFIGS.glob("*.yaml"))
ANY_MACHINE = ("finetune-laptop", "finetune-islands")  # their batch grows with the devices


@pytest.mark.parametrize("name", NAMES)
def test_a_file_is_read_and_documented(name):
    assert options_in(name).batch or name in ANY_MACHINE
    page = (CONFIGS.parent / "docs/reference/commands.md").read_text("utf-8")
    assert f"configs/{name}.yaml" in page


@pytest.mark.slow
@pytest.mark.parametrize("name", ["laptop", *ANY_MACHINE])
def test_a_step_fits_in_a_laptop(name):
    options = options_in(name)
    options = dataclasses.replace(options, batch=options.batch or options.usual_batch)
    devices = jax.devices()[: options.simulate]
    if name == "laptop":
        lowered, _, _ = train_step(options, devices)
    else:
        lowered, _, _ = finetune_step(options, SMOLLM2, devices)
    assert len(devices) * memory_of(lowered.compile()) < 4e9


@pytest.mark.slow
@pytest.mark.tpu_compile
@pytest.mark.skipif(importlib.util.find_spec("libtpu") is None, reason="libtpu not installed")
def test_8b_fits_on_a_slice():
    options, topology = options_in("train-8b-tpu"), parse_topology("v5e:8x8")
    devices = sorted(
        make_topology_mesh(topology, Layout(fsdp=64)).devices.flat, key=lambda one: one.id
    )
    layout = choose_layout(options, options.model, options.batch, options.seq_len, devices=devices)
    assert peak_flops(layout) == 64 * topology.chip.flops
    lowered, _, _ = train_step(options, devices)
    assert memory_of(lowered.compile()) < topology.chip.memory
