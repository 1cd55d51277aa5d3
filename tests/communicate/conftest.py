"""Slow tests of codecs and kernels compile as users do, because they check single bits."""

import pytest

from tests.support.compiling import compiling_lightly

LIGHTLY = ("test_power_sgd", "test_random_k", "test_threshold", "test_top_k")
"""Dear to compile; of factors and chosen elements rather than of rounding."""


@pytest.fixture(autouse=True)
def slow_ones_compiled_as_users_do(request, compiling_for_tpu):
    marks = {mark.name for mark in request.node.iter_markers()}
    if "tpu_compile" in marks:
        yield
        return
    file = request.path
    of_bits = file.parent.name in ("codecs", "kernels") and file.stem not in LIGHTLY
    with compiling_lightly("slow" not in marks or not of_bits):
        yield
