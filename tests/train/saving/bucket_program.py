"""``test_buckets.py`` runs this in a network without other hosts: ``bucket_program.py gs:NAME``."""

import contextlib
import os
import sys
import warnings
from pathlib import Path

import pytest

sys.path.insert(0, str(Path(__file__).parents[3]))

from benchmarks.harness.emulator import emulators, stay_alone


def checkpoints(root: str) -> None:
    """Saves, restores and lists steps, sets damaged ones aside, and overwrites incomplete ones."""
    import fsspec
    import jax
    import jax.numpy as jnp
    import numpy as np

    from jdml.runtime.storage import as_path
    from jdml.train import Checkpointer

    def state(step: int) -> dict:
        return {"x": jnp.arange(999.0) * step, "key": jax.random.key(step)}

    files, inside = fsspec.core.url_to_fs(f"{root}/run", use_listings_cache=False)
    with Checkpointer(f"{root}/run", {"a": 1}, keep=2) as checkpointer:
        for step in (1, 2, 3):
            checkpointer.save(step, state(step), {"position": step}, wait=True)
        assert checkpointer.steps() == [2, 3]
        found, data, step = checkpointer.restore(state(0))
        assert (data, step) == ({"position": 3}, 3)
        np.testing.assert_array_equal(found["x"], state(3)["x"])
    assert not files.exists(f"{inside}/.in-use")
    with pytest.raises(ValueError, match="a: saved 1, given 2"):
        Checkpointer(f"{root}/run", {"a": 2})

    largest = max(files.find(f"{inside}/3/state"), key=files.size)
    content = bytearray(files.cat_file(largest))
    content[len(content) // 2] ^= 1
    files.pipe_file(largest, bytes(content))
    # as if the process was killed while saving
    files.pipe_file(f"{inside}/4/state/half", b"written")
    with Checkpointer(f"{root}/run", {"a": 1}) as checkpointer:
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            assert checkpointer.restore(state(0)).step == 2
        assert [str(w.message) for w in caught if "step 3 in" in str(w.message)]
        for step in (3, 4):
            checkpointer.save(step, state(step), wait=True)
        assert checkpointer.steps() == [3, 4]
        assert checkpointer.restore(state(0)).step == 4
    names = {path.name for path in as_path(f"{root}/run").iterdir()}
    assert {"damaged-3", "3", "4"} <= names


def other_files(root: str) -> None:
    """Checkpoints, TensorBoard and a write that fails leave the user's objects unchanged."""
    import fsspec
    import jax.numpy as jnp

    from jdml.runtime.storage import replacing
    from jdml.train import Checkpointer, MetricsLog
    from jdml.train.monitor.trackers import TensorBoard
    from jdml.train.saving.checkpointer import CheckpointWarning

    files, inside = fsspec.core.url_to_fs(root, use_listings_cache=False)
    state = {"x": jnp.arange(9.0)}
    with Checkpointer(root) as checkpointer:
        checkpointer.save(1, state)
    for name in ("notes/a", "0/a", "1/a", "3/a"):
        files.pipe_file(f"{inside}/{name}", b"precious")
    files.pipe_file(f"{inside}/9/state/half", b"of an interrupted save")
    with Checkpointer(root, keep=1) as checkpointer:
        with pytest.warns(CheckpointWarning, match="step 3 in"):
            checkpointer.restore(state)
        checkpointer.save(2, state, wait=True)
        checkpointer.save(3, state, wait=True)
        assert checkpointer.steps() == [1, 3]
    assert not files.exists(f"{inside}/9")
    for _ in range(2):
        with MetricsLog(f"{root}/metrics.jsonl", 1, trackers=[TensorBoard(root)]) as log:
            assert sum(name.endswith(".jdml") for name in files.find(inside)) == 1
            log.append({"step": 1, "loss": 1.0})
    assert sum(name.endswith(".jdml") for name in files.find(inside)) == 1
    with contextlib.suppress(KeyboardInterrupt), replacing(f"{root}/notes/a") as file:
        file.write("half")
        raise KeyboardInterrupt
    for name in ("notes/a", "0/a", "1/a", "damaged-3/a"):
        assert files.cat_file(f"{inside}/{name}") == b"precious"


def folder_objects(root: str) -> None:
    """The empty object ``NAME/``, which a web console or gcsfuse makes for a folder, is no file."""
    import fsspec
    import jax.numpy as jnp

    import jdml
    from jdml.recipes.export.exporter import _check_destination
    from jdml.runtime.storage import as_path
    from jdml.train import Checkpointer
    from jdml.train.saving.folder import set_aside

    files, inside = fsspec.core.url_to_fs(root, use_listings_cache=False)
    files.pipe_file(f"{inside}/", b"")
    with Checkpointer(root) as checkpointer:
        checkpointer.save(1, {"x": jnp.ones(9)})
    for name in ("1", "1/state", "1/record", "9", "export"):
        files.pipe_file(f"{inside}/{name}/", b"")
    _check_destination(as_path(f"{root}/export"), allow_other_files=False)
    assert jdml.load({"x": jnp.zeros(9)}, root)["x"].sum() == 9
    with Checkpointer(root, keep=1) as checkpointer:
        checkpointer.save(2, checkpointer.restore(None).state)
    assert not files.exists(f"{inside}/1")
    assert not files.exists(f"{inside}/9")

    files.pipe_file(f"{inside}/2/", b"")
    set_aside(as_path(root), [2])
    assert not files.exists(f"{inside}/2")
    assert files.exists(f"{inside}/damaged-2/commit_success.txt")

    files.pipe_file(f"{inside}/export/export", b"named like its folder")
    with pytest.raises(ValueError, match="contains other files"):
        Checkpointer(f"{root}/export")


def requests(root: str) -> None:
    """Opening, restoring, saving and removing a step make no request for the older kept steps."""
    import re
    from unittest import mock
    from urllib.parse import unquote

    import fsspec
    import jax.numpy as jnp

    from jdml.train import Checkpointer

    files, inside = fsspec.core.url_to_fs(root, use_listings_cache=False)
    with Checkpointer(root) as checkpointer:
        for step in (0, 19):
            checkpointer.save(step, [jnp.ones(4)])
    for step in range(1, 19):  # stand-ins for old checkpoints, which are never read
        for name in ("commit_success.txt", "record/record.json"):
            files.pipe_file(f"{inside}/{step}/{name}", b"{}")
    with (
        mock.patch.object(
            type(files), "_call", autospec=True, side_effect=type(files)._call
        ) as spy,
        Checkpointer(root, keep=20) as checkpointer,
    ):
        checkpointer.restore([jnp.ones(4)])
        checkpointer.save(20, [jnp.ones(4)])
    steps = set(map(int, re.findall(r"requests/(\d+)", unquote(str(spy.call_args_list)))))
    assert {0, 19, 20} <= steps <= {0, *range(16, 21)}, steps
    assert not files.exists(f"{inside}/0")


def plain_orbax(root: str) -> None:
    """``load`` reads the last finished step that a program without jdml has saved."""
    import tempfile

    import fsspec
    import numpy as np
    import orbax.checkpoint as ocp

    import jdml

    files, inside = fsspec.core.url_to_fs(root, use_listings_cache=False)
    with tempfile.TemporaryDirectory() as local:
        with ocp.CheckpointManager(local) as manager:
            for step in (1, 2):
                manager.save(step, args=ocp.args.StandardSave({"w": np.arange(999.0) * step}))
        for file in filter(Path.is_file, Path(local).rglob("*")):
            if (name := str(file.relative_to(local))) != "2/commit_success.txt":
                files.pipe_file(f"{inside}/{name}", file.read_bytes())
    model = jdml.load({"w": np.zeros(999, np.float32)}, root)
    np.testing.assert_array_equal(model["w"], np.arange(999))


def data(root: str) -> None:
    """Rows, streams, token ids and text are read back unchanged."""
    import fsspec
    import numpy as np

    from jdml.partition.sources import LibsvmStream, NpyStream, read_libsvm
    from jdml.partition.tokens import read_tokens
    from jdml.text import read_corpus, read_documents

    x = np.random.default_rng(0).normal(size=(30_000, 20))
    y = np.arange(len(x)) % 2.0
    lines = [f"{b:g} 1:{a[0]!r} 20:{a[1]!r}" for a, b in zip(x[:, :2].tolist(), y, strict=True)]
    files, inside = fsspec.core.url_to_fs(root, use_listings_cache=False)
    for name, array in (("x.npy", x), ("y.npy", y), ("ids.npy", np.arange(99))):
        with files.open(f"{inside}/{name}", "wb") as file:
            np.save(file, array)
    files.pipe_file(f"{inside}/a.svm", "\n".join(lines).encode())
    files.pipe_file(f"{inside}/texts/a.txt", b"one text")
    files.pipe_file(f"{inside}/empty.svm", b"")

    dense = NpyStream(f"{root}/x.npy", f"{root}/y.npy", chunk_bytes=1 << 20)
    sparse = LibsvmStream(f"{root}/a.svm", chunk_bytes=1)
    for stream in (dense, sparse):
        assert stream.num_chunks > 2
        np.testing.assert_array_equal(stream.labels, y)
    rows = [dense.chunk(k).rows for k in range(dense.num_chunks)]
    np.testing.assert_array_equal(np.concatenate(rows), x)
    parts = [sparse.chunk(k).rows.toarray() for k in range(sparse.num_chunks)]
    np.testing.assert_array_equal(np.concatenate(parts)[:, [0, 19]], x[:, :2])
    np.testing.assert_array_equal(read_libsvm(f"{root}/a.svm").rows.toarray()[:, 19], x[:, 1])
    np.testing.assert_array_equal(read_tokens(f"{root}/ids.npy"), np.arange(99))
    assert bytes(read_corpus(f"{root}/texts").tokens) == b"one text\n"
    assert [d.content for d in read_documents(f"{root}/texts")] == ["one text"]
    with pytest.raises(FileNotFoundError, match=r"no such LIBSVM file; give .*/missing'"):
        read_libsvm(f"{root}/missing")
    with pytest.raises(ValueError, match=r"empty\.svm holds no rows"):
        read_libsvm(f"{root}/empty.svm")


def conditions(root: str) -> None:
    """The emulator respects the conditions of writes, on which saves and marks rely."""
    import fsspec
    import tensorstore

    files, inside = fsspec.core.url_to_fs(root, use_listings_cache=False)
    files.pipe_file(f"{inside}/lease", b"mine", mode="create")
    with pytest.raises(FileExistsError):
        files.pipe_file(f"{inside}/lease", b"yours", mode="create")
    store = tensorstore.KvStore.open({"driver": "gcs", "bucket": "bucket"}).result()
    name = f"{root.partition('bucket/')[2]}/lease"
    found = store.read(name).result()
    assert found.value == b"mine"
    generation = found.stamp.generation
    later = store.write(name, b"new", if_equal=generation).result().generation
    assert later not in (generation, b"")
    refused = store.write(name, b"old", if_equal=generation).result()
    assert not refused.generation
    assert store.read(name).result().value == b"new"


def one_run(root: str) -> None:
    """A folder that is in use is refused, unless its process was killed."""
    from jdml.runtime.storage import as_path
    from jdml.train.saving import lease
    from jdml.train.saving.file_lock import InUseError, acquire, release

    lease.RENEW_SECONDS, lease.WATCH_SECONDS = 0.2, 600.0  # the watch ends at the first renewal
    lock = as_path(f"{root}/.in-use")
    other = lease.BucketLease(lock)
    assert other.acquire("process 1 on another since noon") is None
    with pytest.raises(InUseError, match="it is in use by process 1 on another since noon"):
        acquire(lock, "it")
    other._stopped.set()  # as if the process was killed: its lease is neither renewed nor removed
    other._thread.join()  # a renewal may be in progress
    lease.WATCH_SECONDS = 0.1
    acquire(lock, "it")
    release(lock)
    assert not lock.exists()


def region(root: str) -> None:
    """TensorStore is given the bucket's region, and not that of ``AWS_REGION``."""
    import fsspec
    import jax.numpy as jnp
    from orbax.checkpoint._src.serialization import tensorstore_utils

    from jdml.train import Checkpointer

    place = {"LocationConstraint": "eu-west-1"}
    fsspec.filesystem("s3").call_s3("create_bucket", Bucket="far", CreateBucketConfiguration=place)
    with Checkpointer("s3://far/run") as checkpointer:
        checkpointer.save(1, {"x": jnp.ones(3)})
        assert checkpointer.restore(None).state["x"].sum() == 3
    store = tensorstore_utils.build_kvstore_tspec("s3://far/run")["base"]
    assert (os.environ["AWS_REGION"], store["aws_region"]) == ("us-east-1", "eu-west-1")


def profile(root: str) -> None:
    """Everything goes to the service that the AWS profile names. This must be the first check."""
    import tempfile

    from orbax.checkpoint._src.serialization import tensorstore_utils

    from jdml.runtime.storage import as_path
    from jdml.train import Checkpointer
    from jdml.train.saving.orbax import to_orbax_path

    endpoint = os.environ["AWS_ENDPOINT_URL"]
    names = ("AWS_ENDPOINT_URL", "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_REGION")
    lines = [f"{name.lower()} = {os.environ.pop(name)}" for name in names]
    text = "\n".join(["[profile mine]", *lines, ""])
    with tempfile.NamedTemporaryFile("w") as config:
        config.write(text.replace("aws_endpoint", "endpoint").replace("aws_region", "region"))
        config.flush()
        os.environ.update(AWS_CONFIG_FILE=config.name, AWS_PROFILE="mine")
        # Check the address before any array is sent.
        folder = str(to_orbax_path(as_path(root)))
        assert tensorstore_utils.build_kvstore_tspec(folder)["base"]["endpoint"] == endpoint
        with Checkpointer(root) as checkpointer:
            checkpointer.save(1, [7])
            assert checkpointer.restore([0]).state == [7]


def prefix_policy(root: str) -> None:
    """An account that may use only the run's own prefix trains, resumes and exports there."""
    from urllib.parse import parse_qs, unquote, urlsplit

    import jdml
    from jdml.train import Checkpointer
    from tests.support.one_weight import make, rows, weight
    from tests.support.proxy import Proxy, start_proxies

    def refuse(method, url):
        path, query = urlsplit(url).path, parse_qs(urlsplit(url).query, keep_blank_values=True)
        key = unquote(path).removeprefix("/bucket").lstrip("/") or query.get("prefix", [""])[0]
        return None if key.startswith("prefix_policy/") or "delete" in query else 403

    start_proxies()
    Proxy.refuse = refuse
    for num_steps, value in ((1, 8), (2, 0)):
        trainer = make(mesh={})
        trainer.fit([rows(value)] * 2, root, num_steps, plot=False)
    assert weight(trainer) == 2
    assert jdml.load(trainer.model, trainer.export(f"{root}/export"))["w"] == 2

    # If only TensorStore is refused, that shows before the first step.
    Proxy.refuse = lambda method, url: 403 if ".ocdbt" in url else None
    with pytest.raises(OSError, match=r"cannot write checkpoints: .*AccessDenied"):
        Checkpointer(f"{root}/other")


def rewind(root: str) -> None:
    """A loop that continues from an earlier step keeps the later ones."""
    from jdml.train import Checkpointer

    with Checkpointer(root) as checkpointer:
        for step in (1, 2):
            checkpointer.save(step, [step])
        checkpointer.save(2, checkpointer.restore([0], 1).state)
        assert checkpointer.restore([0]) == ([1], None, 2)
    assert Checkpointer(f"{root}/abandoned-1", read_only=True).restore([0]).state == [2]


def no_bucket(root: str) -> None:
    """Options refuse a bucket that does not exist."""
    _refused(root.replace("bucket", "missing", 1))


def no_account(root: str) -> None:
    """Options refuse a bucket without credentials."""
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
        del os.environ[name]
    _refused(root)


def _refused(root: str) -> None:
    from experiments.train_lm.config import Config
    from jdml.recipes.options import parse

    with pytest.raises(SystemExit) as leaving:
        parse(Config, ["--out", root])
    assert leaving.value.code == 2


if __name__ == "__main__":
    stay_alone()
    with emulators():
        for scheme, name in (check.split(":") for check in sys.argv[1:]):
            globals()[name](f"{scheme}://bucket/{name}")
