"""Writes arrays that are sharded over all processes, counts the collectives, and fails to write."""

import resource
import sys
from pathlib import Path
from unittest import mock

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P
from safetensors.numpy import load_file

from jdml.sharding import initialize, make_mesh
from jdml.weight_files import write_arrays

initialize()
mesh, file = make_mesh({"hosts": -1, "local": 2}), Path(sys.argv[1])
values = np.random.default_rng(0).normal(size=(12, 36)).astype(jnp.bfloat16)
values[0] = -0.0  # a sum of floats would lose the sign
write_arrays._BLOCK = values.nbytes // 2
for spec in (P(None, "hosts"), P("local", "hosts"), P(("local", "hosts")), P("local")):
    x = jax.make_array_from_callback(values.shape, NamedSharding(mesh, spec), values.__getitem__)
    with mock.patch.object(write_arrays, "_sum_rows", wraps=write_arrays._sum_rows) as collective:
        write_arrays.write_safetensors(file, {"x": write_arrays.tensor_of("x", x)}, {})
    assert collective.call_count == (0 if spec == P("local") else 2)
    assert load_file(file)["x"].tobytes() == values.tobytes()

# Process 0 fails to open, to commit, and to write.
large = np.ones((4, 60_000), np.float32)
write_arrays._BLOCK = large.nbytes // 2
sharding = NamedSharding(mesh, P(None, "hosts"))
arrays = dict.fromkeys("xy", jax.make_array_from_callback(large.shape, sharding, large.__getitem__))
with pytest.raises(OSError, match="directory"):
    write_arrays.write_npz(file.parent, arrays)
limits = resource.getrlimit(resource.RLIMIT_FSIZE)
for limit, message in ((10**7, "no rename"), (10**5, "too large")):
    resource.setrlimit(resource.RLIMIT_FSIZE, (limit, limits[1]))
    tensors = {name: write_arrays.tensor_of(name, x) for name, x in arrays.items()}
    failing = mock.patch("pathlib.Path.replace", side_effect=OSError("no rename"))
    with failing, pytest.raises(OSError, match=message):
        write_arrays.write_safetensors(file, tensors, {})
with pytest.raises(OSError, match="too large"):
    write_arrays.write_npz(file, arrays)
resource.setrlimit(resource.RLIMIT_FSIZE, limits)
assert load_file(file)["x"].tobytes() == values.tobytes()
