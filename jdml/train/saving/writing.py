"""Writes checkpoints in the background, with Orbax's ``AsyncCheckpointer``.

The caller's thread only creates the folders and copies the local shards to the host. Then:

1. each process hashes its shards, and the processes add up their digests (``digest.py``);
2. each writes its share of the chunks (``host_shards.py``);
3. process 0 writes the record with the digests, and Orbax commits the step;
4. process 0 removes old steps (``retention.py``).

The files are those of Orbax's ``CheckpointManager``. That class is not used, because it makes
requests for every kept checkpoint whenever it removes one.
"""

import functools
import itertools
import json
import logging
import re
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from pathlib import Path
from typing import Any

import jax
import orbax.checkpoint as ocp
from etils import epath

from jdml._internals.checkpoints import ArrayChunks, ChunkWriter, make_composite_handler
from jdml.runtime.full_disk import is_full
from jdml.runtime.messages import FAILED_WAITS, LONGEST_WAIT, all_sum_in_background
from jdml.runtime.storage import scheme_of
from jdml.runtime.watchdog import STEP_LIMITS, end_process, limit_from_environment
from jdml.sharding.multihost.arrays import is_key
from jdml.train.saving import finite, host_shards
from jdml.train.saving.digest import digest_checkpoint
from jdml.train.saving.folder import format_error, make_os_error
from jdml.train.saving.host_shards import HostArray
from jdml.train.saving.orbax import ABANDONED, hide_abandoned_requests, to_orbax_path
from jdml.train.saving.record import RECORD_FILE, Json, seal
from jdml.train.saving.retention import RetentionPolicy

_log = logging.getLogger(__name__)
_REMINDER_SECONDS = 60
_LOGGERS = ("absl", "asyncio")
_writer_counter = itertools.count()  # all processes create their writers in the same order

_HashArrays = Callable[[Mapping[str, HostArray]], list[str]]
"""Hashes host copies in the background, and returns the arrays whose replicas differ."""


class CheckpointWriter:
    """Writes one step at a time to a folder. All processes make the same calls."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._retention = RetentionPolicy(folder)
        # Writers that save at the same time need barriers and messages of their own.
        self._name = name = f"writer{next(_writer_counter)}"
        # A save may take as long as the watchdog allows a step, and at least Orbax's own limit.
        seconds = int(STEP_LIMITS * limit_from_environment()) or LONGEST_WAIT
        seconds = max(seconds, ocp.options.AsyncOptions.timeout_secs)
        self._all_sum = functools.partial(all_sum_in_background, name=name, seconds=seconds)
        self._record: Json = {}
        self._previous: Json = {}
        self._unequal: list[str] = []
        self._thread = ThreadPoolExecutor(1, "jdml save")
        self._finished: Future[None] | None = None
        self._orbax = _make_async_checkpointer(
            _HashingArrayHandler(self._hash), scheme_of(self._folder), name, seconds
        )
        hide_abandoned_requests()
        for logger in _LOGGERS:
            logging.getLogger(logger).addFilter(self._log_filter)

    def start_saving(self, arrays: Mapping[str, jax.Array], record: Json, previous: Json) -> None:
        """Copies the arrays to the host, and starts the save, which sets the record's digests.

        ``previous`` is the record of the run's previous checkpoint, or ``{}``.
        """
        step = record["step"]
        self._retention.follow(record)
        self._record, self._previous = record, previous
        # Orbax rejects empty arrays, so they are recreated from the shapes in the record.
        state = ocp.args.PyTreeSave({path: x for path, x in arrays.items() if x.size})
        items = ocp.args.Composite(state=state, record=ocp.args.JsonSave(record))
        self._orbax.save(to_orbax_path(self._folder) / str(step), args=items, force=True)
        self._finished = self._thread.submit(self._finish, step)

    def is_saving(self) -> bool:
        return self._finished is not None and not self._finished.done()

    def wait(self) -> list[str]:
        """Waits for the save; returns the arrays whose replicas differ between processes."""
        if self._finished is not None:
            # During an outage of a bucket, TensorStore repeats its requests in silence.
            while wait([self._finished], timeout=_REMINDER_SECONDS).not_done:
                _log.warning("The checkpoint is still being written to %s.", self._folder)
            self._finished.result()
        return self._unequal

    def close(self, has_failed: bool = False) -> None:
        """Ends the threads. After a failure the log filter stays, as other writes may fail too."""
        self._thread.shutdown()
        self._orbax.close()
        if not has_failed:
            for logger in _LOGGERS:
                logging.getLogger(logger).removeFilter(self._log_filter)

    def _hash(self, arrays: Mapping[str, HostArray]) -> list[str]:
        digests, upper_digests, self._unequal, non_finite = digest_checkpoint(arrays, self._all_sum)
        if non_finite:
            self._record["last_finite"] = finite.find_last_finite_steps(non_finite, self._previous)
        self._record["upper_digests"] = upper_digests
        self._record["digests"] = dict.fromkeys(self._record["leaves"], 0) | digests
        return self._unequal

    def _finish(self, step: int) -> None:
        try:
            self._orbax.wait_until_finished()
        except Exception as error:
            self._exit_unless_all_failed(error)
            raise
        if finite.get_finite_steps(self._record) - finite.get_finite_steps(self._previous):
            finite.report_non_finite(self._folder, self._record)
        if jax.process_index() == 0:
            try:
                self._retention.remove_old_steps(step)
            except Exception as error:  # the step is saved, and the next save tries again
                _log.warning("old checkpoints stay in %s: %s", self._folder, format_error(error))
        self._all_sum([0])  # a barrier, after which all processes list the same steps

    def _log_filter(self, record: logging.LogRecord) -> bool:
        """Suppresses Orbax's log of a failed save, which has hundreds of lines for several threads.

        The run's next save raises the same error, with its cause and advice. The original traces
        are logged at debug level.
        """
        error = record.exc_info[1] if record.exc_info else None
        name = re.sub(r"^s3://[^/]+/", "", str(self._folder))  # TensorStore omits S3's bucket
        is_ours = error is not None and name in f"{record.getMessage()} {error}"
        # Neither a write to an open file nor an abandoned one names its path.
        if not (is_ours or is_full(error) or str(error).startswith(ABANDONED)):
            return True
        _log.debug(record.getMessage(), exc_info=record.exc_info)
        return False

    def _exit_unless_all_failed(self, error: Exception) -> None:
        """Ends the job if another process still waits for this one at Orbax's barrier."""
        try:
            all_sum_in_background([0], f"{self._name}/failed", FAILED_WAITS)
        except TimeoutError:
            end_process(str(make_os_error(error, "a checkpoint was not saved", self._folder)))


class _HashingArrayHandler(ocp.type_handlers.ArrayHandler):
    """Hashes the host copies before it writes them, with Orbax's own functions for each part.

    Orbax's handler does not expose these copies, and would mix replicas that differ.
    """

    def __init__(self, hash_arrays: _HashArrays) -> None:
        self._hash_arrays = hash_arrays
        self._writer = ChunkWriter()
        super().__init__(array_metadata_store=self._writer.metadata_store)

    async def serialize(
        self, values: Sequence[jax.Array], infos: Sequence[Any], args: Any = None
    ) -> Sequence[Any]:
        arrays = _copy_to_host(values, infos)
        key_kinds = {}
        for info, value in zip(infos, values, strict=True):
            if is_key(value):
                key_kinds[info.name] = str(jax.random.key_impl(value))

        async def write_chunks() -> None:
            unequal = set(self._hash_arrays(arrays))
            assigned = host_shards.assign_chunks(arrays, unequal, jax.process_index())
            chunks = [_describe_chunks(array, assigned[path]) for path, array in arrays.items()]
            await self._writer.write_chunks(chunks, infos, args, key_kinds)

        shardings = [array.sharding for array in arrays.values()]
        start = ocp.future.CommitFutureAwaitingContractedSignals
        return [start(self._writer.write_shardings(shardings, infos)), start(write_chunks())]


def _copy_to_host(values: Sequence[jax.Array], infos: Sequence[Any]) -> dict[str, HostArray]:
    by_path = {info.keypath[0].key: value for info, value in zip(infos, values, strict=True)}
    return host_shards.copy_to_host(by_path, infos[0].enable_pinned_host_transfer)


def _describe_chunks(array: HostArray, chunks: Sequence[host_shards.HostShard]) -> ArrayChunks:
    return ArrayChunks(
        shape=array.shape,
        dtype=array.dtype,
        sharding=array.sharding,
        chunk_shape=host_shards.choose_chunk_shape(array),
        chunks=[(chunk.slices, chunk.values) for chunk in chunks],
    )


class _RecordHandler(ocp.JsonCheckpointHandler):
    """Writes the record after the arrays, when it has their digests."""

    @classmethod
    def typestr(cls) -> str:
        return ocp.JsonCheckpointHandler.typestr()  # the handler with which plain Orbax reads it

    async def async_save(self, directory: epath.Path, item: Any = None, args: Any = None) -> Any:
        self._record = args.item
        return []

    def finalize(self, directory: epath.Path) -> None:
        (directory / RECORD_FILE).write_text(json.dumps(seal(self._record)))


def _make_async_checkpointer(
    arrays: ocp.type_handlers.ArrayHandler, scheme: str | None, name: str, seconds: int
) -> ocp.AsyncCheckpointer:
    options: dict[str, Any] = {
        "multiprocessing_options": ocp.options.MultiprocessingOptions(barrier_sync_key_prefix=name),
        # In the background, an error in creating a folder would appear only after the timeout.
        "async_options": ocp.options.AsyncOptions(
            create_directories_asynchronously=False, timeout_secs=seconds
        ),
    }
    if scheme == "s3":
        mode = ocp.options.AtomicityMode.COMMIT_FILE
        options["atomicity_options"] = ocp.options.AtomicityOptions(mode=mode)
    types = ocp.type_handlers.create_type_handler_registry((jax.Array, arrays))
    items = ocp.handlers.DefaultCheckpointHandlerRegistry()
    items.add(
        "state", ocp.args.PyTreeSave, ocp.PyTreeCheckpointHandler(type_handler_registry=types)
    )
    items.add("record", ocp.args.JsonSave, _RecordHandler())
    return ocp.AsyncCheckpointer(make_composite_handler(items, options), **options)
