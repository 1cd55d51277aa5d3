"""The interface to Orbax, which writes and reads the arrays.

It uses ``CheckpointManager``, which ``v1.training.Checkpointer`` wraps; both write the same files.
A state is passed as a flat dict from leaf path to array, so that any pytree can be saved and the
files do not depend on the types of its containers.
"""

import asyncio
import functools
import itertools
import logging
import math
import os
import re
import sys
import threading
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Self

import jax
import numpy as np
import orbax.checkpoint as ocp
from etils import epath
from etils.epath import gpath

from jdml.runtime.full_disk import is_full
from jdml.runtime.messages import FAILED_WAITS, LONGEST_WAIT
from jdml.runtime.storage import file_system, refresh, scheme_of
from jdml.runtime.watchdog import STEP_LIMITS, end_process, limit_from_environment
from jdml.train.saving.folder import foreign_files, make_os_error
from jdml.train.saving.record import RECORD_FILE, Json, seal

_log = logging.getLogger(__name__)
_S3 = re.compile(r"s3:/+")
# The beginnings of the error messages from requests that Orbax abandons after a failure.
_ABANDONED = (
    "Event loop is closed",
    "Encountered error while reading array index",
    "cannot schedule new futures",
)
_SLOW_SAVE = "Waiting for previous save"
_LOGGERS = ("absl", "asyncio")
_manager_counter = itertools.count()  # all processes open their managers in the same order


class _LiteralPath(gpath.PosixGPath):
    """A local path that ``glob`` treats literally, even if it looks like ``runs/lr[1e-4]``.

    Orbax finds the files of a save with ``glob``, for which etils joins the path and the pattern.
    """

    def glob(self, pattern: str) -> Iterator[Self]:
        return map(type(self), Path(self).glob(pattern))


def _to_orbax_path(path: Path) -> epath.Path:
    if scheme_of(path) == "s3":
        _enable_s3()
    return epath.Path(path) if scheme_of(path) else _LiteralPath(path)


def _hide_abandoned_requests() -> None:
    """Hides the unraisable errors that follow a failed request; further calls do nothing.

    After a failed write or Ctrl-C, Orbax abandons the concurrent requests. These then report to a
    closed event loop, as a cancelled read may, or are garbage-collected unfinished. Each prints a
    long trace.
    """
    previous_hook = sys.unraisablehook

    def hook(unraisable: Any) -> None:
        if not str(unraisable.exc_value).startswith(_ABANDONED):
            previous_hook(unraisable)

    if getattr(previous_hook, "__module__", None) != __name__:
        sys.unraisablehook = hook


class OrbaxManager(ocp.CheckpointManager):
    """Orbax's ``CheckpointManager`` without its own check for preemption signals.

    That check would call JAX's preemption service with Orbax's step numbers, also from a background
    thread, and the processes could agree to stop at a step that is already over.
    """

    def __init__(self, folder: Path, **arguments: Any) -> None:
        self._folder_name = str(folder)
        _hide_abandoned_requests()
        for name in _LOGGERS:
            logging.getLogger(name).addFilter(self._log_filter)
        super().__init__(_to_orbax_path(folder), **arguments)

    def start_saving(self, step: int, arrays: Mapping[str, jax.Array], record: Json) -> None:
        """Copies the arrays to the host, and starts writing them and the checksummed metadata."""
        # Orbax rejects empty arrays, so they are recreated from the shapes in the metadata.
        state = ocp.args.PyTreeSave({name: x for name, x in arrays.items() if x.size})
        items = ocp.args.Composite(state=state, record=ocp.args.JsonSave(seal(record)))
        self.save(step, args=items, metrics=dict(record["metrics"]) or None, force=True)

    def _log_filter(self, record: logging.LogRecord) -> bool:
        """Suppresses Orbax's log of a failed save, which has hundreds of lines for several threads.

        The run's next save raises the same error, with its cause and advice. The original traces
        are logged at debug level. So is Orbax's warning about a slow save, because the run reports
        saving time itself.

        If a background save fails in a multi-process job, the filter also starts a timer that ends
        this process unless the save has stopped by then.
        """
        if str(record.msg).startswith(_SLOW_SAVE):
            _log.debug(record.getMessage())
            return False
        error = record.exc_info[1] if record.exc_info else None
        is_ours = error is not None and self._folder_name in f"{record.getMessage()} {error}"
        # Neither a write to an open file nor an abandoned one names its path.
        if not (is_ours or is_full(error) or str(error).startswith(_ABANDONED)):
            return True
        _log.debug(record.getMessage(), exc_info=record.exc_info)
        # Only this log shows the error before Orbax waits for the other processes.
        if record.threadName == "async_save" and jax.process_count() > 1:
            timer = threading.Timer(FAILED_WAITS, self._end_if_still_saving, [error])
            timer.daemon = True
            timer.start()
        return False

    def _end_if_still_saving(self, error: Exception) -> None:
        """Exits if a failed save still hangs at a barrier that the other processes never reach."""
        if self.is_saving_in_progress():
            end_process(
                str(make_os_error(error, "a checkpoint was not saved", Path(self._folder_name)))
            )

    def reached_preemption(self, step: int) -> bool:
        return False

    def close(self) -> None:
        try:
            super().close()
        finally:
            for name in _LOGGERS:
                logging.getLogger(name).removeFilter(self._log_filter)

    def close_after_failure(self) -> None:
        """Closes but keeps the log filter, because the writes of other arrays may still fail."""
        super().close()


class _KeepUserFilesPolicy:
    """A preservation policy that also keeps the steps whose folders hold files of the user."""

    def __init__(self, policy: Any, folder: Path) -> None:
        self._policy, self._folder = policy, folder
        self._reported: set[int] = set()

    def should_preserve(self, checkpoints: Sequence[Any], *, context: Any) -> Sequence[bool]:
        refresh(self._folder)
        kept = self._policy.should_preserve(checkpoints, context=context)
        return [
            keep or self._has_user_files(info.step)
            for info, keep in zip(checkpoints, kept, strict=True)
        ]

    def _has_user_files(self, step: int) -> bool:
        others = foreign_files(self._folder, step)
        if others and step not in self._reported and jax.process_index() == 0:
            self._reported.add(step)
            _log.warning("%s is kept, because it holds %s", self._folder / str(step), others[0])
        return bool(others)


def open_manager(
    folder: Path, keep: int, keep_every: int, metric: str | None, mode: str, keep_best: int
) -> OrbaxManager:
    """Returns a manager with the retention policy given by these ``Checkpointer`` arguments."""

    def score(metrics: Mapping[str, float]) -> float:
        """Returns a score where higher is better. A NaN or missing metric scores lowest."""
        value = float(metrics.get(metric or "", math.nan))
        return -math.inf if math.isnan(value) else value if mode == "max" else -value

    policies = ocp.checkpoint_managers
    preservation: Any = policies.LatestN(keep)
    if metric:
        # max_to_keep with best_fn would delete the newest step if older ones have a better score.
        best = policies.BestN(
            get_metric_fn=score, n=keep_best, keep_checkpoints_without_metrics=False
        )
        preservation = policies.AnyPreservationPolicy([preservation, best])
    if keep_every:
        regular = policies.EveryNSteps(keep_every, exact_interval=True)
        preservation = policies.AnyPreservationPolicy([preservation, regular])
    # A save may take as long as the watchdog allows a step, and at least Orbax's own limit.
    seconds = int(STEP_LIMITS * limit_from_environment()) or LONGEST_WAIT
    atomicity = None
    if scheme_of(folder) == "s3":
        atomicity = ocp.options.AtomicityOptions(mode=ocp.options.AtomicityMode.COMMIT_FILE)
    registry = ocp.handlers.DefaultCheckpointHandlerRegistry()
    registry.add("state", ocp.args.PyTreeSave, _state_handler())
    registry.add("record", ocp.args.JsonSave, ocp.JsonCheckpointHandler(filename=RECORD_FILE))
    # Managers that save at the same time need barriers of their own.
    barriers = ocp.options.MultiprocessingOptions(
        barrier_sync_key_prefix=f"m{next(_manager_counter)}"
    )
    return OrbaxManager(
        folder,
        options=ocp.CheckpointManagerOptions(
            create=False,
            cleanup_tmp_directories=not scheme_of(folder),  # see folder.remove_interrupted
            preservation_policy=_KeepUserFilesPolicy(preservation, folder),
            best_fn=score if metric else None,
            save_root_metadata=False,
            atomicity_options=atomicity,
            multiprocessing_options=barriers,
            async_options=ocp.options.AsyncOptions(
                # Otherwise an error in creating a folder appears only after the timeout.
                create_directories_asynchronously=False,
                timeout_secs=max(seconds, ocp.options.AsyncOptions.timeout_secs),
            ),
        ),
        handler_registry=registry,
    )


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


def _state_handler() -> ocp.PyTreeCheckpointHandler:
    """Returns a handler that writes each shard from replica 0, which the checksum covers.

    By default Orbax takes a slice from each replica. If the replicas differ, it then writes an
    array that no device holds, and the checkpoint fails its verification.
    """
    try:  # the store holds the kind of each random key, and has no public API
        from orbax.checkpoint._src.metadata.array_metadata_store import Store
    except ImportError as error:
        _log.warning("checkpoints can be restored only if all replicas are equal: %s", error)
        return ocp.PyTreeCheckpointHandler()
    arrays = _CancellingArrayHandler(use_replica_parallel=False, array_metadata_store=Store())
    handlers = ocp.type_handlers.create_type_handler_registry((jax.Array, arrays))
    return ocp.PyTreeCheckpointHandler(type_handler_registry=handlers)


def read_arrays(path: Path, wanted: Mapping[str, Any]) -> dict[str, jax.Array]:
    """Reads arrays with the requested shardings; shapes and dtypes must equal the saved ones.

    Saved arrays that are not in ``wanted`` are not read.
    """
    _hide_abandoned_requests()
    abstract = {
        name: jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=x.sharding)
        for name, x in wanted.items()
        if math.prod(x.shape)
    }
    arguments = ocp.args.PyTreeRestore(
        abstract,
        restore_args=ocp.checkpoint_utils.construct_restore_args(abstract),
        partial_restore=True,
    )
    with ocp.Checkpointer(_state_handler()) as reader:
        arrays = reader.restore(_to_orbax_path(path), args=arguments)
    return {
        name: arrays[name] if name in abstract else _make_empty_array(x)
        for name, x in wanted.items()
    }


def find_per_worker_candidates(path: Path) -> dict[str, tuple[str, ...]]:
    """Returns ``{path: mesh axes of dim 0}`` for saved arrays with one dim-0 entry per shard.

    Dim 0 of such an array may index the workers.
    """
    candidates = {}
    for name, array in ocp.PyTreeCheckpointHandler().metadata(_to_orbax_path(path)).tree.items():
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
    from orbax.checkpoint._src.serialization import tensorstore_utils  # no public API

    build = tensorstore_utils.build_kvstore_tspec
    if hasattr(build, "__wrapped__"):
        return

    @functools.wraps(build)
    def build_with_s3(directory: Any, *args: Any, **options: Any) -> Any:
        match = _S3.match(os.fspath(directory))
        if match is None:
            return build(directory, *args, **options)
        return _to_s3_spec(build("/" + os.fspath(directory)[match.end() :], *args, **options))

    tensorstore_utils.build_kvstore_tspec = build_with_s3


def _to_s3_spec(spec: Any) -> Any:
    """Returns a TensorStore key-value store spec with its file drivers replaced by S3 drivers."""
    if not isinstance(spec, dict):
        return spec
    if spec.get("driver") != "file":
        return {key: _to_s3_spec(value) for key, value in spec.items()}
    bucket, _, path = spec["path"].lstrip("/").partition("/")
    s3_spec: dict[str, Any] = {"driver": "s3", "bucket": bucket, "path": path}
    endpoint = os.environ.get("AWS_ENDPOINT_URL_S3") or os.environ.get("AWS_ENDPOINT_URL")
    if endpoint:  # from the same variables as Amazon's clients
        s3_spec["endpoint"] = endpoint
    configured = os.environ.get("AWS_REGION") or os.environ.get("AWS_DEFAULT_REGION")
    if region := _get_bucket_region(bucket) or configured:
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
