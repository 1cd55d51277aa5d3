"""Reads arrays with Orbax, and adapts paths and errors for it; ``writing.py`` writes them.

A state is passed as a flat dict from leaf path to array, so that any pytree can be saved and the
files do not depend on the types of its containers.
"""

import asyncio
import contextlib
import functools
import math
import os
import re
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Self

import jax
import numpy as np
import orbax.checkpoint as ocp
import tensorstore
from etils import epath
from etils.epath import gpath

from jdml._internals import checkpoints
from jdml.runtime.storage import as_epath, file_system, scheme_of

_S3 = re.compile(r"s3:/+")
_AMAZON = re.compile(r"https://s3(\.[\w-]+)*\.amazonaws\.com")
_TRIAL_ARRAY = np.arange(1, 9, dtype=np.int32)
# The beginnings of the error messages from requests that Orbax abandons after a failure.
ABANDONED = (
    "Event loop is closed",
    "Encountered error while reading array index",
    "cannot schedule new futures",
)


class _LiteralPath(gpath.PosixGPath):
    """A local path that ``glob`` treats literally, even if it looks like ``runs/lr[1e-4]``.

    Orbax finds the files of a save with ``glob``, for which etils joins the path and the pattern.
    Unlike etils, it does not take an error of the file system for a missing file.
    """

    def exists(self) -> bool:
        return Path(self).exists()

    def is_dir(self) -> bool:
        return Path(self).is_dir()

    def glob(self, pattern: str) -> Iterator[Self]:
        return map(type(self), Path(self).glob(pattern))


def to_orbax_path(path: Path) -> epath.Path:
    """Converts a path on a disk or in a bucket to one that Orbax accepts."""
    if scheme_of(path) == "s3":
        _enable_s3()
    if scheme_of(path):
        return as_epath(path)
    # By default TensorStore needs the operating system's locks, which Lustre and NFS may lack.
    checkpoints.set_tensorstore_resource("file_io_locking", {"mode": "lockfile"})
    return _LiteralPath(path)


def write_trial_array(folder: Path) -> None:
    """Writes a tiny array with the drivers and settings of a save, but without JAX's devices."""
    to_orbax_path(folder).mkdir(parents=True, exist_ok=True)
    options = {"create": True, "dtype": _TRIAL_ARRAY.dtype, "shape": _TRIAL_ARRAY.shape}
    transaction = tensorstore.Transaction(atomic=True)
    _open_trial_array(folder, transaction=transaction, **options).write(_TRIAL_ARRAY).result()
    transaction.commit_sync()  # not by `with`, whose end would wait forever after an error


def check_trial_array(folder: Path) -> None:
    """Raises ``OSError`` or ``ValueError`` unless the array can be read as it was written."""
    if not np.array_equal(_open_trial_array(folder).read().result(), _TRIAL_ARRAY):
        raise OSError("an array has changed after it was written")


def _open_trial_array(folder: Path, **options: Any) -> Any:
    store = checkpoints.get_kvstore_spec_builder()(str(folder), "trial", use_ocdbt=True)
    context = checkpoints.make_tensorstore_context()
    return tensorstore.open(
        {"driver": "zarr", "kvstore": store}, context=context, **options
    ).result()


def hide_abandoned_requests() -> None:
    """Hides the unraisable errors that follow a failed request; further calls do nothing.

    After a failed write or Ctrl-C, Orbax abandons the concurrent requests. These then report to a
    closed event loop, as a cancelled read may, or are garbage-collected unfinished. Each prints a
    long trace.
    """
    previous_hook = sys.unraisablehook
    prefixes = ABANDONED  # The hook still runs after Python has cleared this module's globals.

    def hook(unraisable: Any) -> None:
        if not str(unraisable.exc_value).startswith(prefixes):
            previous_hook(unraisable)

    if getattr(previous_hook, "__module__", None) != __name__:
        sys.unraisablehook = hook


class _CancellingArrayHandler(ocp.type_handlers.ArrayHandler):
    """Cancels the other reads when one of them fails.

    Orbax would close its event loop while they run. They then print traces and warnings at some
    later time, when the run has resumed from an older checkpoint.
    """

    async def deserialize(self, *args: Any, **options: Any) -> Any:
        earlier_tasks = asyncio.all_tasks()
        try:
            return await super().deserialize(*args, **options)
        except Exception:
            reads = asyncio.all_tasks() - earlier_tasks
            for read in reads:
                read.cancel()
            await asyncio.gather(*reads, return_exceptions=True)
            raise


def _make_reader() -> ocp.PyTreeCheckpointHandler:
    store = checkpoints.make_first_process_store()
    arrays = _CancellingArrayHandler(array_metadata_store=store)
    handlers = ocp.type_handlers.create_type_handler_registry((jax.Array, arrays))
    return ocp.PyTreeCheckpointHandler(type_handler_registry=handlers)


def read_arrays(path: Path, wanted: Mapping[str, Any]) -> dict[str, jax.Array]:
    """Reads arrays with the requested shardings; shapes and dtypes must equal the saved ones.

    Saved arrays that are not in ``wanted`` are not read.
    """
    hide_abandoned_requests()
    abstract = {
        name: jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=x.sharding)
        for name, x in wanted.items()
        if math.prod(x.shape)
    }
    # Given a dtype, Orbax casts every shard in a thread. It needs one only to recognize keys.
    requests = {
        name: ocp.ArrayRestoreArgs(sharding=x.sharding, global_shape=x.shape)
        for name, x in abstract.items()
    }
    keys = {
        name: x
        for name, x in abstract.items()
        if jax.dtypes.issubdtype(x.dtype, jax.dtypes.prng_key)
    }
    requests |= ocp.checkpoint_utils.construct_restore_args(keys)
    arguments = ocp.args.PyTreeRestore(abstract, restore_args=requests, partial_restore=True)
    # ocp.Checkpointer would end with a barrier, which a process whose read fails never reaches.
    with contextlib.closing(_make_reader()) as reader:
        arrays = reader.restore(to_orbax_path(path), args=arguments)
    return {
        name: arrays[name] if name in abstract else _make_empty_array(x)
        for name, x in wanted.items()
    }


def find_per_worker_candidates(path: Path) -> dict[str, tuple[str, ...]]:
    """Returns ``{path: mesh axes of dim 0}`` for saved arrays with one dim-0 entry per shard.

    Dim 0 of such an array may index the workers.
    """
    candidates = {}
    for name, array in ocp.PyTreeCheckpointHandler().metadata(to_orbax_path(path)).tree.items():
        spec = getattr(array.sharding, "partition_spec", ())
        if not spec or not spec[0]:
            continue
        axes = (spec[0],) if isinstance(spec[0], str) else tuple(spec[0])
        sizes = dict(zip(array.sharding.axis_names, array.sharding.shape, strict=True))
        if array.shape[0] == math.prod(sizes[axis] for axis in axes):
            candidates[name] = axes
    return candidates


def first_mismatch(arrays: Mapping[str, jax.Array], wanted: Mapping[str, Any]) -> str | None:
    """Describes an array that differs from the requested shape, dtype or sharding, or ``None``.

    If one of its own files is missing, Orbax may return plain numbers instead of typed random keys.
    """
    for name, x in wanted.items():
        y = arrays[name]
        same_sharding = y.sharding.is_equivalent_to(x.sharding, y.ndim)
        if (y.shape, y.dtype) != (tuple(x.shape), x.dtype) or not same_sharding:
            return (
                f"its array {name!r} was read as {y.dtype}{list(y.shape)} with {y.sharding} in "
                f"place of {x.dtype}{list(x.shape)} with {x.sharding}"
            )
    return None


def _make_empty_array(x: Any) -> jax.Array:
    return jax.make_array_from_callback(x.shape, x.sharding, np.zeros(x.shape, x.dtype).__getitem__)


def _enable_s3() -> None:
    """Makes Orbax accept ``s3://`` paths, which TensorStore supports; further calls do nothing.

    Orbax's ``build_kvstore_tspec`` rejects such paths, so it is patched. Its replacement calls it
    with the same path on a disk, and puts the S3 driver in place of the disk driver in the result.
    """
    build = checkpoints.get_kvstore_spec_builder()
    if hasattr(build, "__wrapped__"):
        return

    @functools.wraps(build)
    def build_with_s3(directory: Any, *args: Any, **options: Any) -> Any:
        match = _S3.match(os.fspath(directory))
        if match is None:
            return build(directory, *args, **options)
        return _to_s3_spec(build("/" + os.fspath(directory)[match.end() :], *args, **options))

    checkpoints.set_kvstore_spec_builder(build_with_s3)


def _to_s3_spec(spec: Any) -> Any:
    """Returns a TensorStore key-value store spec with its file drivers replaced by S3 drivers."""
    if not isinstance(spec, dict):
        return spec
    if spec.get("driver") != "file":
        return {key: _to_s3_spec(value) for key, value in spec.items()}
    bucket, _, path = spec["path"].lstrip("/").partition("/")
    s3_spec: dict[str, Any] = {"driver": "s3", "bucket": bucket, "path": path}
    # Amazon's client has resolved the variables, the profile and fsspec's configuration.
    client = file_system(f"s3://{bucket}")[0].s3.meta
    if not _AMAZON.fullmatch(client.endpoint_url):  # there the bucket's region decides
        s3_spec["endpoint"] = client.endpoint_url.rstrip("/")
    region = _get_bucket_region(bucket) or os.environ.get("AWS_REGION") or client.region_name
    if region and region != "aws-global":
        s3_spec["aws_region"] = region
    if "AWS_ACCESS_KEY_ID" in os.environ:  # otherwise it searches files first, with long logs
        s3_spec["aws_credentials"] = {"type": "environment"}
    return s3_spec


@functools.cache
def _get_bucket_region(bucket: str) -> str | None:
    """Returns the bucket's region as reported by S3, or ``None`` if it reports none.

    Amazon's clients follow a redirection from the configured region to this one; TensorStore does
    not.
    """
    files, _ = file_system(f"s3://{bucket}")
    try:
        response = files.call_s3("head_bucket", Bucket=bucket)
    except OSError as error:  # even an access-denied response includes the region
        response = getattr(error.__cause__, "response", None) or {}
    return response.get("ResponseMetadata", {}).get("HTTPHeaders", {}).get("x-amz-bucket-region")
