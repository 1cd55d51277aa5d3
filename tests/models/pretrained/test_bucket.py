"""Exports and loads in a bucket; emulators run in a network without other hosts."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.train.test_buckets import pytestmark as pytestmark

ROOT = Path(__file__).parents[3]


def export_twice(root):
    import jax
    from etils import epath
    from flax import nnx

    from jdml import models
    from jdml.sharding import make_mesh, presets
    from tests.models.tiny import TINY
    from tests.random_weights import with_random_weights

    model = nnx.merge(*with_random_weights(lambda: models.Transformer(TINY, rngs=nnx.Rngs(0))))
    models.check_export(model, root)
    models.save_pretrained(model, root, max_file_bytes=9000, files={"vocab.json": "{}"})
    (epath.Path(root) / "model-mine.safetensors").write_text("mine")
    models.save_pretrained(model, root, files={"tokenizer.json": "{}"})
    names = {file.name for file in epath.Path(root).iterdir()}
    assert names == {"config.json", "model.safetensors", "tokenizer.json", "model-mine.safetensors"}
    loaded = models.load_pretrained(root, make_mesh({"data": -1}), presets.data_parallel())
    assert jax.numpy.array_equal(loaded.head.kernel[...], model.head.kernel[...])


def load_run_and_export(root):
    import numpy as np
    import optax

    import jdml

    def loss_fn(model, x):
        return (model["w"] * x + model["b"]).sum()

    model, x = {"w": np.zeros(2), "b": np.zeros(2)}, np.ones((8, 2))
    trainer = jdml.Trainer(model, loss_fn, optax.sgd(0.1), x, mesh={}, frozen="w")
    trainer.load({"w": x[0], "b": 2 * x[0]})
    trainer.save(f"{root}/run")
    for source in (f"{root}/run", trainer.export(f"{root}/export"), f"{root}/export"):
        loaded = jdml.load(model, source)
        assert (loaded["w"].tolist(), loaded["b"].tolist()) == ([1, 1], [2, 2])


@pytest.mark.parametrize("scheme", ["gs", "s3"])
def test_only_the_earlier_export_is_replaced_and_weights_come_back(scheme):
    done = subprocess.run(
        [sys.executable, __file__, scheme],
        capture_output=True,
        text=True,
        timeout=300,
        check=False,
        env=os.environ | {"JAX_PLATFORMS": "cpu", "PYTHONPATH": str(ROOT)},
    )
    assert done.returncode == 0, done.stderr[-3000:]


if __name__ == "__main__":
    from benchmarks.faults.emulator import emulators, stay_alone

    stay_alone()
    with emulators():
        from fsspec.asyn import AsyncFileSystem
        from gcsfs.core import GCSFileSystem

        GCSFileSystem._mv_file = AsyncFileSystem._mv_file  # the emulator can only copy and delete
        export_twice(f"{sys.argv[1]}://bucket/model")
        load_run_and_export(f"{sys.argv[1]}://bucket")
