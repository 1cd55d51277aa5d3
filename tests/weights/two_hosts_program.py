"""Two processes widen, refuse and compare sharded weights together. Usage: FOLDER."""

import sys
from pathlib import Path
from unittest import mock

import jax
import numpy as np
import optax
import pytest
from flax import nnx
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P
from safetensors.numpy import load_file

import jdml
from jdml.models import add_lora, load_adapters, save_adapters
from jdml.sharding import make_mesh
from jdml.train import all_but

LAST_SHARD = "model-00002-of-00002.safetensors"

jdml.initialize()
folder, size = Path(sys.argv[1]), jax.device_count()

large = np.float32([*[1] * (size - 1), 1e5])
sharding = NamedSharding(make_mesh({"data": -1}), P("data"))
model = {"w": jax.make_array_from_callback(large.shape, sharding, large.__getitem__)}
file = jdml.export(model, folder / "out", like={"w": np.ones(size, np.float16)})
with pytest.raises(ValueError, match="different values of 'w'"):
    jdml.export({"w": np.float32([jax.process_index()])}, folder / "out")
np.testing.assert_array_equal(load_file(file)["w"], large)

with pytest.raises(ValueError, match="overflow float16"):
    jdml.export(model, folder / "out", dtype="float16")

# Only the last process holds a change, and the source is in a file or sharded like the model.
ones = np.ones(size, jax.numpy.bfloat16)
tuned = np.float32([*[1] * (size - 1), 1.001])
base, model = (
    dict.fromkeys("vw", jax.make_array_from_callback(x.shape, sharding, x.__getitem__))
    for x in (ones, tuned)
)
for like in (base, jdml.export(base, folder / "base")):
    with mock.patch("jdml.weights.exporting.export._MAX_FILE_BYTES", 1):
        file = jdml.export(model, folder / "out", like=like)
    assert file.name == "model.safetensors.index.json"
    np.testing.assert_array_equal(load_file(file.with_name(LAST_SHARD))["w"], tuned)

batch = np.ones((size, 8), np.float32)


def create(seed):
    return nnx.Sequential(nnx.Linear(8, 8, rngs=nnx.Rngs(seed)))


def fit(seed, num_steps):
    trainer = jdml.Trainer(
        lambda: add_lora(create(seed), 2),
        lambda model, x: (model(x) ** 2).mean(),
        optax.sgd(0.1),
        batch,
        mesh={"fsdp": -1},
        specs=P("fsdp"),
        frozen=all_but("/lora/"),
    )
    trainer.fit([batch], folder / "run", num_steps, plot=False)
    return trainer.model


save_adapters(fit(0, 1), folder / "adapters")
load_adapters(create(0), folder / "adapters")
with pytest.raises(ValueError, match="other values of layers/0/kernel"):
    load_adapters(create(1), folder / "adapters")
with pytest.raises(ValueError, match="other values of the frozen weights"):
    fit(1, 2)
