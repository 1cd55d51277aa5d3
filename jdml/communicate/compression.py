"""The types that functions accept as ``codec=``, and the all-reduce algorithm that suits each.

The usual algorithm (*topology*) is ``"two_phase"``: an all-to-all gives each worker one chunk to
average, and an all-gather distributes the means. Both phases compress what they send.
"""

import dataclasses
from collections.abc import Iterable

from jdml.communicate.codecs import Codec
from jdml.communicate.codecs.base import Reducer
from jdml.communicate.codecs.block_codes import BlockCodes
from jdml.communicate.error_feedback import ErrorFeedback

Compression = Codec | ErrorFeedback | Reducer | None
"""``None`` for exact values, a codec, a codec with error feedback, or a reducer (PowerSGD)."""


MIN_ACTIVATION_BITS = 4
"""Codecs with fewer bits per element rely on error feedback, or on a mean over many workers."""

_TYPICAL_SIZE = 2**20
"""The number of elements of a weight, for which a codec's padding is negligible."""


def split_feedback[T](compression: T | ErrorFeedback) -> tuple[T | Codec, ErrorFeedback | None]:
    """Returns ``(codec, feedback)``; ``feedback`` is ``None`` without error feedback."""
    if isinstance(compression, ErrorFeedback):
        return compression.codec, compression
    return compression, None


def keeps_errors(compression: Compression) -> bool:
    """Whether the caller must store a residual, shaped like the arrays that are exchanged."""
    return split_feedback(compression)[1] is not None


def is_coarse(compression: Compression) -> bool:
    """Whether it does more than round: it is sparse, has low rank, or keeps less than 8 bits."""
    codec, _ = split_feedback(compression)
    if not isinstance(codec, Codec):
        return codec is not None
    return codec.is_sparse or codec.bits_per_element(_TYPICAL_SIZE) < 8


def can_carry_activations(compression: Compression) -> bool:
    """Whether it is dense, has no state, and is accurate enough without error feedback."""
    if not isinstance(compression, Codec) or compression.is_sparse:
        return False
    return compression.bits_per_element(_TYPICAL_SIZE) >= MIN_ACTIVATION_BITS


def fit_codec_to_width(codec: Codec, width: int) -> Codec:
    """Shrinks a block codec's block size so that the blocks tile a row of ``width`` elements.

    The number of blocks is doubled until they cover the row. A row then needs almost no
    padding, and its blocks can be sharded like the row itself. Other codecs are unchanged.
    """
    if not isinstance(codec, BlockCodes) or not dataclasses.is_dataclass(codec):
        return codec
    num_blocks = codec.granularity // codec.block
    while num_blocks * codec.block < width:
        num_blocks *= 2
    return dataclasses.replace(codec, block=-(-width // num_blocks))  # rounds up


def default_topology(compression: Compression) -> str:
    """The default topology of an all-reduce.

    With error feedback it is always ``"two_phase"``, because the compression error of the mean is
    also corrected then.
    """
    return compression.topology if isinstance(compression, Codec) else "two_phase"


def suits_one_message(compression: Compression, num_workers: int, sizes: Iterable[int]) -> bool:
    """Checks whether one all-gather can replace the two-phase all-reduce for these leaf sizes.

    The default all-reduce is an all-to-all followed by an all-gather. Between two workers, a single
    all-gather sends no more bytes and quantizes once instead of twice. Sparse codecs are excluded,
    because they would select different elements.
    """
    codec, _ = split_feedback(compression)
    if num_workers != 2 or not isinstance(codec, Codec) or codec.is_sparse:
        return False
    length = sum(map(codec.padded_length, sizes))
    if not length or default_topology(compression) != "two_phase":
        return False
    half = codec.padded_length(-(-length // 2))
    return codec.payload_bytes(length) <= 2 * codec.payload_bytes(half)
