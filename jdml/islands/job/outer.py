"""The global model, its digest, and the outer step that applies a round to it part by part.

The outer optimizer treats the weighted mean of the islands' changes as a gradient. It works on one
part at a time. Every island repeats this computation and must get the same bits, which the digest
checks. A part consists of *pieces*, smaller ranges that are encoded and decoded separately.
"""

import contextlib
import ctypes
import dataclasses
import hashlib
import operator
import sys
import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np

from jdml.islands.encoding.formats import Floats
from jdml.islands.encoding.layout import FlatVectorMap
from jdml.islands.encoding.rules import outer_step, weighted_mean
from jdml.islands.encoding.vectors import Vector
from jdml.islands.job.records import PseudoGradient, Record
from jdml.islands.store import DamagedError
from jdml.migrations.islands import hashes_all_elements

ChangeParts = Sequence[tuple[PseudoGradient, bytes]]
"""Changes, each with its bytes of one part."""

_DEFAULT_ENVIRONMENT = ctypes.c_void_p(-1)  # FE_DFL_ENV of glibc and musl


class GlobalModel(NamedTuple):
    """The model on which all islands agree after a round; the store calls it an *anchor*.

    Attributes:
      round: The number of the round; 0 for the initial weights.
      values: The weights as a vector of :class:`FlatVectorMap`, and the outer optimizer's velocity
      if
        it has one. They are never modified.
      digest: The digest of the values.
    """

    round: int
    values: Sequence[Vector]
    digest: str


def digest_of(pieces: Iterable[Any]) -> str:
    """128 bits of the SHA-256 of bytes or contiguous arrays."""
    sha = hashlib.sha256()
    for piece in pieces:
        sha.update(piece)
    return sha.hexdigest()[:32]


def checksum_of_part(part: int, layout: FlatVectorMap, values: Sequence[Vector]) -> str:
    """Returns the CRC-32 of a model's part. It only detects accidents, but SHA-256 is too slow."""
    rows = (np.ascontiguousarray(vector[layout.span(part)]) for vector in values)
    return "".join(f"{zlib.crc32(row.data):08x}" for row in rows)


def digest_of_model(
    values: Sequence[Vector],
    layout: FlatVectorMap,
    format: int,
    read: Callable[[Vector, slice], Floats] = operator.getitem,
) -> str:
    """The digest of a global model in a record of this format."""
    parts = range(len(layout.parts))
    if hashes_all_elements(format):
        return digest_of(read(vector, layout.span(part)) for vector in values for part in parts)
    return digest_of(checksum_of_part(part, layout, values).encode() for part in parts)


@contextlib.contextmanager
def keeping_subnormals() -> Iterator[None]:
    """Turns flush-to-zero off in this thread, so that every process gets the same bits.

    On Linux, loading a library that was built with ``-ffast-math`` turns it on. The outer momentum
    of a weight that no longer changes becomes subnormal after some hundred rounds.
    """
    with contextlib.ExitStack() as stack:
        # Half of the smallest normal float is 0 only if flush-to-zero is on.
        if sys.platform == "linux" and sys.float_info.min / 2 == 0:
            libm, before = ctypes.CDLL("libm.so.6"), (ctypes.c_uint64 * 16)()  # holds any fenv_t
            libm.fegetenv(before)
            stack.callback(libm.fesetenv, before)
            libm.fesetenv(_DEFAULT_ENVIRONMENT)
        yield


def mean_of_part(layout: FlatVectorMap, part: int, changes: ChangeParts) -> Iterator[Floats]:
    """The merged change in each piece of a part."""
    decoders = [(layout.decode(part, layout.rule.format, data), x) for x, data in changes]
    for piece in layout.parts[part]:
        decoded = ((next(values), x.weight, x.clip) for values, x in decoders)
        yield weighted_mean(decoded, piece.size, is_sparse=bool(layout.rule.density))


@dataclasses.dataclass(frozen=True)
class OuterStep:
    """Computes the parts of the ``new`` global model that a round updates, from the ``old`` one.

    Each method writes one part, and returns its :func:`checksum_of_part`.
    """

    layout: FlatVectorMap
    record: Record
    old: Sequence[Vector]
    new: Sequence[Vector]

    def from_changes(self, part: int, changes: ChangeParts) -> str:
        try:
            return self._step(part, mean_of_part(self.layout, part, changes))
        except IndexError as error:  # a sparse part may have no checksum
            raise DamagedError(f"a change of round {self.record.round} is damaged") from error

    def from_merged(self, part: int, merged: bytes) -> str:
        return self._step(part, self.layout.decode(part, self.layout.rule.merged, merged))

    @keeping_subnormals()
    def _step(self, part: int, means: Iterable[Floats]) -> str:
        record, span = self.record, self.layout.span(part)
        before, checksums = [vector[span] for vector in self.old], [0] * len(self.old)
        is_moved = bool(record.changes_of(part))  # without a change not even the momentum acts
        for piece, mean in zip(self.layout.parts[part], means, strict=True):
            start = piece.elements.start - span.start
            # The piece's weights, and its velocity if the outer optimizer has one.
            rows = [row[start : start + piece.size] for row in before]
            if is_moved:
                rows = outer_step(rows, mean, record.rate, record.momentum)
            # The checksums are summed here, while the piece is in the processor's cache.
            for i, row in enumerate(rows):
                checksums[i] = zlib.crc32(row.data, checksums[i])
                self.new[i][piece.elements] = row
        return "".join(f"{checksum:08x}" for checksum in checksums)
