"""Shards the host-side work on the weights across the processes of an island.

Every process holds one range of each flat vector of weights in local files. It encodes, uploads,
downloads and merges the parts of that range when process 0 calls it by RPC. The ranges follow the
store's format and not the mesh, so each process gets its weights through the devices.
"""

import itertools
import operator
from collections.abc import Callable, Iterable, Sequence
from time import thread_time
from typing import Any, cast

import numpy as np

from jdml.islands.encoding import vectors
from jdml.islands.encoding.formats import Floats
from jdml.islands.encoding.layout import FlatVectorMap
from jdml.islands.encoding.vectors import Scratch, Vector, Window, overlap
from jdml.islands.hosts.rpc import LocalGroup
from jdml.islands.store import TRANSFERS, Store
from jdml.tracing.components import group_by

_LARGEST_ANSWER = 1 << 20  # elements in one message through the coordinator


class ParamPartition:
    """Maps parts to processes, and lets process 0 run a function where a part is held.

    Attributes:
      group: The processes.
      spans: The elements that each process holds.
      processor_seconds: The processor time that this process has spent in :meth:`call`.
    """

    processor_seconds = 0.0

    def __init__(
        self, layout: FlatVectorMap, scratch: Scratch, store: Store, group: LocalGroup
    ) -> None:
        self._layout, self._scratch, self._store, self.group = layout, scratch, store, group
        ends = [layout.span(i).stop for i in range(len(layout.parts))]
        # Each range ends with the part that is nearest to an equal share.
        stops = [
            min([0, *ends], key=lambda end: abs(end * group.size - layout.size * (i + 1)))
            for i in range(group.size)
        ]
        self.spans = [slice(*pair) for pair in itertools.pairwise([0, *stops])]

    def holder(self, part: int) -> int:
        """The process that holds a part."""
        return self.holders([self._layout.span(part)])[0]

    def holders(self, ranges: Sequence[slice]) -> list[int]:
        """The processes that hold some of these elements."""
        pairs = itertools.product(enumerate(self.spans), ranges)
        return sorted({rank for (rank, span), x in pairs if overlap(span, x)})

    def call[T](self, part: int, function: Callable[..., T], *arguments: Any) -> T:
        """``function(part, *arguments)``, in the process that holds the part."""
        began = thread_time()
        result = self.group.call(self.holder(part), function, part, *arguments)
        self.processor_seconds += thread_time() - began
        return result

    def map[T](
        self,
        function: Callable[[int], T],
        parts: Iterable[int],
        width: int = TRANSFERS,
        holder: Callable[[int], int] | None = None,
    ) -> list[T]:
        """Like ``Store.map``, with ``width`` parts of each process at a time.

        The results are grouped by process, which preserves the order if ``parts`` is sorted.
        """
        groups = group_by(parts, holder or self.holder)
        store = self._store
        results = store.map(
            lambda held: store.map(function, held, width), groups.values(), len(groups)
        )
        return list(itertools.chain(*results))

    def vector(self, where: slice | None = None) -> Vector:
        """Allocates an uninitialized vector, or its slice ``where``, sharded over the processes."""
        return self.group.create(self._local_vector, where or slice(0, self._layout.size))

    def vectors(self, count: int, where: slice | None = None) -> Sequence[Vector]:
        """Allocates ``count`` vectors. Small, full ones are rows of one array."""
        size = self._layout.size
        is_small = self.group.size == 1 and 4 * size <= vectors.LARGEST_IN_MEMORY
        if is_small and where in (None, slice(0, size)):
            return cast(Sequence[Vector], np.empty((count, size), np.float32))
        return [self.vector(where) for _ in range(count)]

    def _local_vector(self, where: slice) -> Vector:
        own, size = self.spans[self.group.rank], self._layout.size
        span = overlap(own, where) or slice(0, 0)
        length = span.stop - span.start
        local = self._scratch.vector(length, length / max(own.stop - own.start, 1))
        return local if self.group.size == 1 and length == size else Window(local, span, size)

    def gather(self, vector: Vector, where: slice) -> Floats:
        """Gathers a slice. Only process 0 can read from other processes, and that is slow."""
        pieces = [np.empty(0, np.float32)]
        for rank, span in enumerate(self.spans):
            if held := overlap(span, where):
                for start in range(held.start, held.stop, _LARGEST_ANSWER):
                    piece = slice(start, min(start + _LARGEST_ANSWER, held.stop))
                    pieces.append(self.group.call(rank, operator.getitem, vector, piece))
        return np.concatenate(pieces)
