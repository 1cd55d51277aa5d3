"""Cost model: time and bytes of a collective for a given latency and bandwidth."""

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from types import MappingProxyType

from jdml._checks import check_number
from jdml.communicate.codecs import Codec
from jdml.communicate.codecs.base import Reducer
from jdml.communicate.codecs.names import format_codec
from jdml.communicate.collectives.checks import check_codec
from jdml.communicate.collectives.payloads import Uncompressed
from jdml.communicate.compression import Compression, default_topology, split_feedback

_MIN_CHUNK_BYTES = 1 << 15
"""Smallest size of a chunk in a pipelined broadcast."""


@dataclass(frozen=True)
class Link:
    """The network link of a worker.

    Attributes:
      latency: Seconds from the start of a message until its first byte arrives.
      bandwidth: Bytes per second in each direction; a worker can send and receive at the same time.
    """

    latency: float
    bandwidth: float

    def __post_init__(self) -> None:
        if not self.latency >= 0 or not self.bandwidth > 0:
            raise ValueError(
                f"Link(latency={self.latency!r}, bandwidth={self.bandwidth!r}): expected seconds "
                ">= 0 and bytes per second > 0; 200 Mbit/s are 25e6 bytes per second."
            )


@dataclass(frozen=True)
class Cost:
    """The cost of one collective.

    Attributes:
      num_hops: Number of messages that must be sent one after the other.
      bytes_per_axis: Largest number of bytes that a worker sends along each axis; two axes (slow,
        fast) for ``"hierarchical"``, else one.
      link_seconds: Latency and transfer time of all hops.
      codec_seconds: Time for encoding and decoding; 0 without a ``codec_rate``.
    """

    num_hops: int
    bytes_per_axis: tuple[int, ...]
    link_seconds: float
    codec_seconds: float

    @property
    def sent_bytes(self) -> int:
        """Largest number of bytes that a worker sends."""
        return sum(self.bytes_per_axis)

    @property
    def seconds(self) -> float:
        """Total time of communication and encoding, without overlap."""
        return self.link_seconds + self.codec_seconds


@dataclass(frozen=True)
class _AxisCost:
    """Traffic along one axis.

    ``passed_bytes`` are the bytes on the longest path, and ``coded`` the number of elements that
    are encoded or decoded.
    """

    num_hops: int
    sent_bytes: int
    passed_bytes: int
    coded: float


def collective_cost(
    pattern: str | None,
    num_workers: int | tuple[int, int],
    num_elements: int,
    codec: Compression,
    link: Link | tuple[Link, Link],
    codec_rate: float | None = None,
) -> Cost:
    """Predicts hops, bytes and seconds of one collective on an f32 vector.

    ``seconds = num_hops * latency + bytes / bandwidth + coded / codec_rate``. The bytes are those
    of the compiled program for a vector of this length. They exclude the padding of each leaf of
    a pytree to whole blocks, and of a payload of 66 kB or more to a multiple of its packing width
    (usually 128 bytes). The model assumes that each phase of an all-reduce, all-gather or
    all-to-all sends ``K-1`` messages one after the other, as in a ring.

    Args:
      pattern: A topology of ``all_reduce_mean``, or ``"all_gather"``, ``"reduce_scatter"``,
        ``"all_to_all"`` or ``"broadcast"``. ``None`` is the default topology of the codec;
        ``"two_phase"`` without a codec is XLA's own all-reduce. The collective ``"all_gather"``
        costs as much as the topology of this name.
      num_workers: K; for ``"hierarchical"`` ``(slow, fast)``.
      num_elements: Number of elements of ``x`` on each worker.
      codec: The codec, as for the collective. Error feedback does not change the bytes.
      link: The link of every worker; for ``"hierarchical"`` optionally ``(slow, fast)``.
      codec_rate: Bytes of f32 that a worker encodes or decodes per second; ``None`` ignores this
        time.

    Raises:
      ValueError: an argument is out of range, or the codec is a reducer. The bytes of a reducer
        depend on the shapes of the leaves: its docstring has the formula, and
        ``jdml.sharding.collectives`` reads them from the compiled program.

    Reference: Thakur, Rabenseifner and Gropp, "Optimization of Collective Communication Operations
    in MPICH", IJHPCA 2005 (latency and bandwidth of each).
    """
    check_codec("collective_cost", codec, reducers=True)
    if isinstance(codec, Reducer):
        raise ValueError(
            f"collective_cost: the bytes that {format_codec(codec)} sends depend on the shapes of "
            "the leaves. Use a codec such as int8(), or read the compiled program with "
            "jdml.sharding.collectives."
        )
    pattern = pattern or default_topology(codec)
    encoder, _ = split_feedback(codec)
    check_number("collective_cost", "num_elements", num_elements, least=1)
    check_number("collective_cost", "codec_rate", codec_rate, above=0, most=math.inf, optional=True)
    sizes: tuple[int, ...] = num_workers if isinstance(num_workers, tuple) else (num_workers,)
    links = link if isinstance(link, tuple) else (link,) * len(sizes)
    expected = 2 if pattern == "hierarchical" else 1
    if not len(sizes) == len(links) == expected or min(sizes) < 1:
        raise ValueError(
            f"collective_cost: num_workers={num_workers!r} and link={link!r}; {pattern!r} takes "
            + ("(slow, fast) workers and one link or two." if expected == 2 else "one of each.")
        )
    if pattern == "hierarchical":
        parts: tuple[_AxisCost, ...] = _hierarchical(sizes[0], sizes[1], num_elements, encoder)
    elif pattern in _TRAFFIC:
        parts = (_TRAFFIC[pattern](sizes[0], num_elements, encoder),)
    else:
        raise ValueError(
            f"collective_cost: pattern={pattern!r} is not one of {(*_TRAFFIC, 'hierarchical')}."
        )
    coded_bytes = 4 * sum(part.coded for part in parts)
    return Cost(
        num_hops=sum(part.num_hops for part in parts),
        bytes_per_axis=tuple(part.sent_bytes for part in parts),
        link_seconds=sum(
            part.num_hops * each.latency + part.passed_bytes / each.bandwidth
            for part, each in zip(parts, links, strict=True)
        ),
        codec_seconds=0.0 if codec_rate is None or encoder is None else coded_bytes / codec_rate,
    )


# Below, k is the number of workers, and d is the number of f32 elements on each worker.


def _row_bytes(codec: Codec | None, elements: float) -> int:
    """Returns the payload bytes of a vector of this length, padded to whole blocks."""
    codec = codec or Uncompressed()
    return codec.payload_bytes(codec.padded_length(math.ceil(elements)))


def _chunk_bytes(k: int, d: int, codec: Codec | None) -> int:
    """Payload bytes of one of ``k`` chunks of a vector, padded to whole blocks."""
    return _row_bytes(codec, (codec or Uncompressed()).padded_length(d) / k)


def _two_phase(k: int, d: int, codec: Codec | None) -> _AxisCost:
    # Without a codec: 2 phases of k - 1 chunks of 4 d / k bytes, rounded up.
    sent = -(-8 * (k - 1) * d // k)
    if codec is not None:
        sent = 2 * (k - 1) * _chunk_bytes(k, d, codec)
    return _AxisCost(2 * (k - 1), sent, sent, 3 * d + d / k if k > 1 else 0)


def _ring(k: int, d: int, codec: Codec | None) -> _AxisCost:
    sent = 2 * (k - 1) * _chunk_bytes(k, d, codec)
    return _AxisCost(2 * (k - 1), sent, sent, 3 * d - d / k if k > 1 else 0)


def _tree(k: int, d: int, codec: Codec | None) -> _AxisCost:
    rounds = k.bit_length() - 1  # floor(log2(k))
    message_bytes = _row_bytes(codec, d)
    # Workers beyond a power of two are folded in: one hop to a partner first, and one back last.
    num_folds = 1 if k > 2**rounds else 0
    hops = rounds + 2 * num_folds
    # The worker that sends the mean to a partner does not send in the first of these hops.
    return _AxisCost(
        hops,
        (rounds + num_folds) * message_bytes,
        hops * message_bytes,
        d * (3 * rounds + 4 * num_folds),
    )


def _all_gather(k: int, d: int, codec: Codec | None) -> _AxisCost:
    sent = (k - 1) * _row_bytes(codec, d)
    return _AxisCost(k - 1, sent, sent, d * (k + 1) if k > 1 else 0)


def _scatter(k: int, d: int, codec: Codec | None) -> _AxisCost:
    sent = (k - 1) * _row_bytes(codec, d / k)
    return _AxisCost(k - 1, sent, sent, 2 * d if k > 1 else 0)


def _count_broadcast_chunks(num_bytes: int, num_workers: int) -> int:
    """Returns the number of chunks for a pipelined broadcast; 0 if a binomial tree is better."""
    pieces = min(8 * (num_workers - 2), num_bytes // _MIN_CHUNK_BYTES)
    if pieces < 1:
        return 0
    # Compare durations in units of one chunk's transfer. The tree sends all chunks on each of its
    # ceil(log2 K) levels; the chain needs pieces + K - 2 transfers.
    tree_depth = (num_workers - 1).bit_length()
    return pieces if pieces + num_workers - 2 < tree_depth * pieces else 0


def _broadcast(k: int, d: int, codec: Codec | None) -> _AxisCost:
    """Returns the cost of a binomial tree, or of a chain that pipelines a long vector in chunks."""
    message_bytes = _row_bytes(codec, d)
    num_chunks = _count_broadcast_chunks(message_bytes, k)
    hops = (k - 1).bit_length()  # ceil(log2(k))
    if num_chunks:
        hops = num_chunks + k - 2
        item_bytes = 4 if codec is None else 1
        message_bytes = math.ceil(message_bytes / item_bytes / num_chunks) * item_bytes
    return _AxisCost(hops, hops * message_bytes, hops * message_bytes, 2 * d if k > 1 else 0)


def _hierarchical(slow: int, fast: int, d: int, codec: Codec | None) -> tuple[_AxisCost, _AxisCost]:
    encoder = codec or Uncompressed()
    chunk = encoder.padded_length(math.ceil(encoder.padded_length(d) / fast))
    across = _two_phase(slow, chunk, encoder)
    sent = 2 * (fast - 1) * 4 * chunk
    return across, _AxisCost(2 * (fast - 1), sent, sent, 0)


_TRAFFIC: Mapping[str, Callable[[int, int, Codec | None], _AxisCost]] = MappingProxyType(
    {
        "two_phase": _two_phase,
        "ring": _ring,
        "tree": _tree,
        "all_gather": _all_gather,
        "reduce_scatter": _scatter,
        "all_to_all": _scatter,
        "broadcast": _broadcast,
    }
)
