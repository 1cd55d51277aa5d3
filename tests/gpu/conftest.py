"""Every test in this folder compiles for GPUs, and is skipped without JAX's CUDA plugin."""

from pathlib import Path

import pytest

from jdml.sharding.programs.gpus import compiling_without_gpus, describe_install, has_cuda_plugin
from tests.support.compiling import compiling_lightly


@pytest.hookimpl(tryfirst=True)  # before -m selects by marker
def pytest_collection_modifyitems(items):
    missing = pytest.mark.skipif(
        not has_cuda_plugin(), reason=f"make test-gpu, or {describe_install()}"
    )
    for item in items:
        if item.path.is_relative_to(Path(__file__).parent):
            item.add_marker("gpu_compile")
            item.add_marker(missing)


@pytest.fixture(scope="module", autouse=True)
def without_gpus():
    """Has the scope of a module, so that it also holds for fixtures that compile."""
    with compiling_without_gpus(), compiling_lightly(False):
        yield
