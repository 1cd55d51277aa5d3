"""Exports and loads in a bucket; emulators run in a network without other hosts."""

import contextlib
import subprocess
import sys
from pathlib import Path
from unittest import mock

import pytest

from tests.support.compiling import child_environment
from tests.support.marks import with_emulators
from tests.support.proxy import Proxy, start_proxies

pytestmark = with_emulators

ROOT = Path(__file__).parents[3]


@contextlib.contextmanager
def fetching_once(what, num_tensors, size):
    """A request for each tensor, besides those that find the files and read their headers."""
    Proxy.answers.clear()
    yield
    requests, fetched = len(Proxy.answers), sum(Proxy.answers)
    print(
        f"{what}: {requests} requests for {num_tensors} tensors, {fetched / size:.2f} of the bytes"
    )
    assert num_tensors <= requests <= num_tensors + 30
    assert size <= fetched <= size + 40_000


def load_split_in_all_ways(root):
    import jax
    import numpy as np
    import optax
    from jax.sharding import PartitionSpec as P

    import jdml
    from jdml.runtime.storage import as_path

    # A quarter of a row has 4,096 bytes, so from a disk it would be read by itself.
    matrix = np.arange(64 * 4096, dtype="f4").reshape(64, 4096)
    both = "fsdp", "model"
    specs = {"rows": P(both), "columns": P(None, "fsdp"), "both": P(*both), "whole": P()}
    specs |= {"transposed": P(both), "reshaped": P(None, *both)}
    file = as_path(f"{root}/split.safetensors")
    tensors = {name: matrix + number for number, name in enumerate(specs)}
    jdml.export(tensors, file)
    tensors["transposed"] = tensors["transposed"].T
    tensors["reshaped"] = tensors["reshaped"].reshape(64, 8, 512)
    model = jax.tree.map(np.zeros_like, tensors)
    layout = {"mesh": {"fsdp": 4, "model": 2}, "specs": specs}
    options = {"transpose": {"transposed": (1, 0)}, "reshape": "reshaped"}

    def loss_fn(model, x):
        return sum(w.sum() for w in model.values()) * x.mean()

    trainer = jdml.Trainer(model, loss_fn, optax.sgd(0.1), np.ones(8), **layout)
    with fetching_once("Trainer.load", 6, 6 * matrix.nbytes):
        trainer.load(file, **options)
    with fetching_once("jdml.load", 6, 6 * matrix.nbytes):
        loaded = jdml.load(model, file, **layout, **options)
    for found in (trainer.model, loaded):
        assert found["both"].addressable_shards[0].data.shape == (16, 2048)
        jax.tree.map(np.testing.assert_array_equal, found, tensors)


def load_tokenizer_with_named_templates(root):
    from jdml.models import load_tokenizer
    from jdml.runtime.storage import as_path, staged
    from tests.support.pretrained_folder import write_tokenizer

    folder = as_path(root)
    with staged(folder) as local:
        write_tokenizer(local)
    assert load_tokenizer(root).tool_template is None
    (folder / "additional_chat_templates/tool_use.jinja").write_text("{{ tools }}{{ messages }}")
    assert load_tokenizer(root).tool_template == "{{ tools }}{{ messages }}"


def load_decoder_and_adapters(root):
    import jax
    import numpy as np
    from flax import nnx

    from jdml import models
    from jdml.runtime.storage import as_path
    from jdml.sharding import make_mesh, presets
    from jdml.weight_files.safetensors import read_header
    from tests.support.random_weights import with_random_weights

    def fetching_file(what, name):
        file = as_path(f"{root}/{name}.safetensors")
        return fetching_once(what, len(read_header(file)), file.stat().length)

    config = models.TransformerConfig(vocab_size=64, embed_dim=64, num_layers=2, mlp_dim=2048)
    model = nnx.merge(*with_random_weights(lambda: models.Transformer(config, rngs=nnx.Rngs(0))))
    models.save_pretrained(model, root, dtype="float32")
    mesh, rules = make_mesh({"fsdp": 4, "model": 2}), presets.fsdp_tensor(data=None)
    with fetching_file("load_pretrained in int8", "model"):
        models.load_pretrained(root, mesh, rules, frozen_dtype="int8")
    with fetching_file("load_pretrained", "model"):
        loaded = models.load_pretrained(root, mesh, rules)
    assert loaded.layers.mlp.up.kernel[...].addressable_shards[0].data.shape == (2, 16, 1024)
    for pair in zip(*(jax.tree.leaves(nnx.state(x)) for x in (loaded, model)), strict=True):
        np.testing.assert_array_equal(*pair)
    adapted = models.add_lora(loaded, rank=2)
    models.save_adapters(adapted, f"{root}/adapters")
    with fetching_file("load_adapters", "adapters/adapter_model"):
        again = models.load_adapters(loaded, f"{root}/adapters")
    for pair in zip(*(jax.tree.leaves(nnx.state(x)) for x in (again, adapted)), strict=True):
        np.testing.assert_array_equal(*pair)


def export_twice(root):
    import jax
    from etils import epath
    from flax import nnx

    from jdml import models
    from jdml.sharding import make_mesh, presets
    from tests.models.tiny import TINY
    from tests.support.random_weights import with_random_weights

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
    from etils import epath

    import jdml
    from jdml.runtime import storage

    def loss_fn(model, x):
        return (model["w"] * x + model["b"]).sum()

    model, x = {"w": np.zeros(2), "b": np.zeros(2)}, np.ones((8, 2))
    trainer = jdml.Trainer(model, loss_fn, optax.sgd(0.1), x, mesh={}, frozen="w")
    trainer.load({"w": x[0], "b": 2 * x[0]})
    trainer.save(f"{root}/run")
    for source in (f"{root}/run", trainer.export(f"{root}/export"), f"{root}/export"):
        loaded = jdml.load(model, source)
        assert (loaded["w"].tolist(), loaded["b"].tolist()) == ([1, 1], [2, 2])
    (epath.Path(root) / "export/config.json").write_text("{}")
    if root.startswith("s3"):  # an export that is killed leaves its upload unfinished
        files, key = storage.file_system(f"{root}/like/.jdml-partial/model.safetensors")
        bucket, _, key = key.partition("/")
        files.call_s3("create_multipart_upload", Bucket=bucket, Key=key)
    jdml.export(loaded, f"{root}/like", like=f"{root}/export")
    if root.startswith("s3"):
        assert not files.list_multipart_uploads(bucket)
    assert (epath.Path(root) / "like/config.json").read_text() == "{}"
    assert jdml.load(model, f"{root}/like")["b"].tolist() == [2, 2]
    with mock.patch("jdml.weights.exporting.export._MAX_FILE_BYTES", 1):
        jdml.export(loaded, f"{root}/like", like=f"{root}/export")
    assert len(list(epath.Path(f"{root}/like").iterdir())) == 4  # with two shards and their index
    assert jdml.load(model, f"{root}/like")["b"].tolist() == [2, 2]


@pytest.mark.parametrize("scheme", ["gs", "s3"])
def test_only_the_earlier_export_is_replaced_and_weights_come_back_in_few_requests(scheme):
    done = subprocess.run(
        [sys.executable, __file__, scheme],
        capture_output=True,
        text=True,
        timeout=300,
        check=False,
        env=child_environment() | {"JAX_NUM_CPU_DEVICES": "8", "PYTHONPATH": str(ROOT)},
    )
    print(done.stdout)
    assert done.returncode == 0, done.stderr[-3000:]


if __name__ == "__main__":
    from benchmarks.harness.emulator import emulators, stay_alone

    stay_alone()
    with emulators():
        start_proxies()
        from fsspec.asyn import AsyncFileSystem
        from gcsfs.core import GCSFileSystem

        GCSFileSystem._mv_file = AsyncFileSystem._mv_file  # the emulator can only copy and delete
        export_twice(f"{sys.argv[1]}://bucket/model")
        load_run_and_export(f"{sys.argv[1]}://bucket")
        load_split_in_all_ways(f"{sys.argv[1]}://bucket")
        load_decoder_and_adapters(f"{sys.argv[1]}://bucket/decoder")
        load_tokenizer_with_named_templates(f"{sys.argv[1]}://bucket/tokenizer")
