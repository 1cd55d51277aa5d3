"""The copies that protect a batch from its loader."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from jdml.train.running.batch_arrays import copy_buffers

ARRAYS = {
    "strided": np.arange(24.0).reshape(4, 6).T[::2],
    "scalar": np.array(3, np.int8),
    "empty": np.zeros((0, 3), bool),
    "bfloat16": np.arange(5).astype(jnp.bfloat16),
    "objects": np.array([None, "text"]),
}


@pytest.mark.parametrize("kind", ARRAYS)
def test_a_copy_has_the_same_values_in_its_own_memory(kind):
    copy = copy_buffers(ARRAYS[kind])
    np.testing.assert_array_equal(copy, ARRAYS[kind], strict=True)
    assert not np.shares_memory(copy, ARRAYS[kind])


def test_a_cpu_device_reads_the_copy_in_place():
    for copy in copy_buffers([np.ones((rows, 25), np.float32) for rows in range(1, 9)]):
        assert jax.device_put(copy).unsafe_buffer_pointer() == copy.ctypes.data
