"""What the benchmarks need of the machine."""

import importlib.util

import jax
import pytest

from benchmarks.harness.namespaces import NamespacesUnavailable, linked_workers


def pytest_runtest_setup(item):
    if item.get_closest_marker("peers") and importlib.util.find_spec("torch") is None:
        pytest.skip("PyTorch is not installed")


@pytest.fixture(scope="session")
def network():
    """Skips a test where network namespaces cannot be made."""
    try:
        with linked_workers(1):
            pass
    except NamespacesUnavailable as reason:
        pytest.skip(f"no network namespaces on this machine: {reason}")


@pytest.fixture
def x64_restored():
    """For the benchmarks that switch to float64 for the rest of their process."""
    before = jax.config.jax_enable_x64
    yield
    jax.config.update("jax_enable_x64", before)
