"""The number of chunks in which the loss computes the logits of a sequence.

Each chunk reads the head in three products, and reads and writes its float32 gradient. An H100
multiplies 295 times in the time in which it moves a byte, so that chunks of fewer than about 1,000
tokens are bound by memory. On GPUs a chunk is therefore as large as ``LOGIT_BYTES`` allows.
"""

from jdml.models.lookup import SMALL_VOCABULARY

CHUNK_SIZE = 128
"""Positions in a chunk on CPUs and TPUs. Chunks of a multiple of this length are never padded."""
LOGIT_BYTES = 768 * 2**20
"""Bytes of a chunk's float32 logits on one GPU."""


def is_cut(seq: int, vocab: int) -> bool:
    """Whether the logits can be larger than the activations of a block."""
    return vocab > SMALL_VOCABULARY and seq > CHUNK_SIZE


def num_chunks(seq: int, vocab: int, on_gpu: int | None = None, seq_parts: int = 1) -> int:
    """The default number of chunks.

    Args:
      seq: positions of a sequence.
      vocab: size of the vocabulary.
      on_gpu: number of logits that a GPU would compute at once without chunks; None on other
        devices.
      seq_parts: number of devices that divide the sequence.
    """
    if not is_cut(seq, vocab):
        return 1
    if on_gpu is None:
        return -(-seq // CHUNK_SIZE)
    own = -(-seq // seq_parts)
    least = min(-(-4 * on_gpu // LOGIT_BYTES), own)
    if seq % CHUNK_SIZE:
        return least
    # Padding would move positions between the devices of a divided sequence.
    return next(number for number in range(least, own + 1) if own % number == 0)
