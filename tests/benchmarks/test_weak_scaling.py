"""With four times the devices and examples, a device computes, sends and stores about as much."""

import json
import subprocess
import sys

import pytest

from benchmarks.zoo import ZOO
from tests.support.compiling import child_environment

# FSDP's bytes grow by 1.11, and what a model exchanges about the global batch adds to that.
MAX_GROWTH = {"flops": 1.02, "sent_bytes": 1.4, "memory": 1.05}
EXCEPTIONS = {
    # This one sends a quarter of what plain FSDP does on eight CPUs, and half of it on 32.
    "tied_vocabulary": {"sent_bytes": 2.2},
}


@pytest.mark.slow
@pytest.mark.parametrize("name", ZOO)
def test_the_work_of_a_device_stays_flat_from_8_to_32_devices(name, tmp_path, pytestconfig):
    options = ["--models", name, "--folder", tmp_path]
    output = subprocess.check_output(  # This process has only eight devices.
        [sys.executable, "-m", "benchmarks.zoo.weak_scaling", *options],
        cwd=pytestconfig.rootpath,
        env=child_environment(),
    )
    growth, exceptions = json.loads(output)[name], EXCEPTIONS.get(name, {})
    for figure, limit in (MAX_GROWTH | exceptions).items():
        assert growth[figure] <= limit, growth
    assert all(growth[x] > MAX_GROWTH[x] for x in exceptions), f"outdated exception: {growth}"
