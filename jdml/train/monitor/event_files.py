"""Encodes the events of TensorBoard, and finds the place at which a resumed run continues.

An event file is a sequence of TFRecords: a length (8 bytes), its checksum (4), an ``Event``, and
its checksum (4). Only the end of a file is read. This module needs the package ``tensorboard``.
"""

import re
import struct
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

from tensorboard.compat.proto.event_pb2 import Event, SessionLog
from tensorboard.compat.proto.types_pb2 import DT_FLOAT
from tensorboard.compat.tensorflow_stub.pywrap_tensorflow import masked_crc32c

from jdml.runtime import storage

# A length below 2³², a checksum, and the tag of an event's first field, its time.
_POSSIBLE_RECORD = re.compile(rb"(?=.{4}\x00{4}.{4}\x09)", re.DOTALL)


class LoggedScalars(NamedTuple):
    """The scalars of a step, and the offset in the file at which they begin."""

    step: int
    offset: int
    scalars: dict[str, float]


def encode_header() -> bytes:
    """Returns the first record of a file."""
    return _encode(Event(file_version="brain.Event:2"))


def encode_restart(step: int) -> bytes:
    """Returns a record that makes a running TensorBoard forget the values from ``step`` on."""
    return _encode(Event(step=step, session_log=SessionLog(status=SessionLog.START)))


def encode_scalars(step: int, scalars: Mapping[str, float]) -> bytes:
    """Returns one record with all scalars of a step."""
    event = Event(step=step)
    for name, x in scalars.items():
        value = event.summary.value.add(tag=name)
        value.metadata.plugin_data.plugin_name = "scalars"
        value.tensor.dtype = DT_FLOAT
        value.tensor.float_val.append(x)
    return _encode(event)


def find_last_step(file: Path, limit: int) -> LoggedScalars | None:
    """Returns the last step of a file that is at most ``limit``, or None."""
    size, window = storage.size_of(file) or 0, 1 << 14
    while True:
        start = max(size - window, 0)
        steps: list[LoggedScalars] = []
        for offset, event in _decode(storage.read_between(file, start, size)):
            if event.step > limit:
                break
            for value in event.summary.value:
                if not steps or steps[-1].step != event.step:
                    steps.append(LoggedScalars(event.step, start + offset, {}))
                steps[-1].scalars[value.tag] = value.tensor.float_val[0]
        if start == 0 or len(steps) > 1:  # the first step may have begun before the window
            return steps[-1] if steps else None
        window *= 2


def _encode(event: Any) -> bytes:
    event.wall_time = time.time()
    data = event.SerializeToString()
    return _with_checksum(struct.pack("<Q", len(data))) + _with_checksum(data)


def _decode(data: bytes) -> Iterator[tuple[int, Any]]:
    """Yields offsets and events, from the first record that begins in ``data`` to a torn one."""

    def is_intact(start: int, length: int) -> bool:
        return data.startswith(_with_checksum(data[start : start + length]), start)

    starts = (match.start() for match in _POSSIBLE_RECORD.finditer(data))
    offset = next((start for start in starts if is_intact(start, 8)), len(data))
    while is_intact(offset, 8):
        (length,) = struct.unpack_from("<Q", data, offset)
        if not is_intact(offset + 12, length):
            return
        yield offset, Event.FromString(data[offset + 12 : offset + 12 + length])
        offset += length + 16


def _with_checksum(data: bytes) -> bytes:
    return data + struct.pack("<I", masked_crc32c(data))
