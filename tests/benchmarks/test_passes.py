"""The memory traffic of a compiled update on CPUs; tests/gpu has that of GPUs."""

import jax
import pytest

from benchmarks.communication import passes


@pytest.mark.slow
def test_the_commands_update_decodes_and_clips_in_few_passes():
    *_, commands = passes.UPDATES.values()
    assert commands.minimum < passes.count_bytes(commands, jax.devices()[:2]) < 85
