"""Two processes load and export stacked, fused layers; each reads only its half. Usage: FOLDER."""

import math
import sys
from pathlib import Path

import jax
import numpy as np
import pytest
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P
from safetensors.numpy import load_file

import jdml
from jdml.sharding import make_mesh
from jdml.sharding.multihost.arrays import to_host
from jdml.weight_files.folder import Place
from jdml.weights.loading import assembled_shards
from tests.weights.stacked import SPLIT, TABLE, fused, published, scanned, zeros_like
from tests.weights.tensors import save_folder, trainer_of

jdml.initialize()
folder = Path(sys.argv[1])
assembled_shards._BATCH_BYTES = 0
sizes_read = []
read_part = Place.read_part


def read_and_count(place, shape, index):
    sizes_read.append(math.prod(part.stop - part.start for part in index))
    return read_part(place, shape, index)


Place.read_part = read_and_count
apart = published(range(4))
table = TABLE | {"split": SPLIT}
for tensors, layers in ((fused(apart), apart), (apart, fused(apart))):
    source = save_folder(folder / f"source{jax.process_index()}", tensors)
    expected = scanned(layers)
    for spec in (P("fsdp"), P(None, "fsdp"), P(None, None, "fsdp")):
        sizes_read.clear()
        trainer = trainer_of(zeros_like(expected), mesh={"fsdp": 2}, specs=spec)
        trainer.load(source, **table)
        assert 2 * sum(sizes_read) == sum(values.size for values in tensors.values())
        np.testing.assert_equal(jax.tree.map(to_host, trainer.model), expected)
        np.testing.assert_equal(load_file(trainer.export(folder, like=source, **table)), tensors)

# Inside the function that creates a state, and from a tree that no process has whole.
sharding = NamedSharding(make_mesh({"fsdp": 2}), P("fsdp"))
tree = jax.tree.map(lambda x: jax.make_array_from_callback(x.shape, sharding, x.__getitem__), apart)
step = jdml.jit(lambda model, x: sum(map(np.sum, model.values())) * x.mean(), mesh={"fsdp": 2})
for given in (source, tree):
    model = step.init(lambda x=given: jdml.load(zeros_like(expected), x, **table), np.ones(2))
    np.testing.assert_equal(load_file(jdml.export(model, folder, like=source, **table)), apart)

# Only the layer that overflows is widened, although process 0 alone sees the values.
large = {name: np.float32(values.astype(np.float16)) for name, values in expected.items()}
large["layers/down/kernel"][3] = 1e5
model = jdml.load(large, large, mesh={"fsdp": 2}, specs=P("fsdp"))
like = {name: values.astype(np.float16) for name, values in apart.items()}
exported = load_file(jdml.export(model, folder, like=like, **table))
assert [name for name in like if exported[name].dtype == np.float32] == ["layers.3.down.weight"]
del like["layers.3.up.weight"]
with pytest.raises(ValueError, match="needs layers/3/up/kernel"):
    jdml.export(model, folder, like=like, **table)
