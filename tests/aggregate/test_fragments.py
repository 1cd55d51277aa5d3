"""The default fragments of streaming DiLoCo."""

import numpy as np
import pytest

from jdml.aggregate.streaming_diloco import _balanced


@pytest.mark.parametrize(
    ("sizes", "wanted"),
    [
        ([4, 4, 4, 4, 4, 4], [0, 0, 1, 1, 2, 2]),
        ([2, 2, 2, 6, 3, 3], [0, 0, 0, 1, 2, 2]),
        ([100, 1, 1], [0, 1, 2]),
        ([1, 1, 100], [0, 1, 2]),
    ],
)
def test_fragments_have_about_equal_sizes_and_none_is_empty(sizes, wanted):
    assert _balanced([np.zeros(size) for size in sizes], 3) == wanted
