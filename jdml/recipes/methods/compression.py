"""The codec and the all-reduce, according to the options."""

from jdml.communicate import codecs, error_feedback
from jdml.communicate.codecs import Codec
from jdml.communicate.compression import Compression
from jdml.recipes.methods.options import MethodOptions
from jdml.recipes.methods.table import METHODS, SPARSE, UNBIASED


def codec(options: MethodOptions) -> Codec | None:
    """The codec of ``--codec`` with its options, without error feedback; not for power_sgd."""
    name = options.codec_in_use
    if name == "none":
        return None
    make = getattr(codecs, name)
    if name in SPARSE:
        # Small models have small buckets; int8 values halve the number of bytes.
        return make(options.fraction, values=codecs.int8())
    given = {} if options.block is None else {"block": options.block}
    return make(**({"levels": options.levels} if name == "qsgd" else {}), **given)


def compression(options: MethodOptions) -> Compression:
    """The codec, with error feedback where that applies."""
    if options.codec == "power_sgd":
        return codecs.power_sgd(options.codec_rank)
    plain = codec(options)
    return error_feedback(plain) if plain is not None and feeds_back(options) else plain


def topology(options: MethodOptions) -> str | None:
    """``--topology``, or the best one for the codec; None for the library's default."""
    if options.codec == "none":
        return None
    return options.topology or ("all_gather" if options.codec in SPARSE else None)


def feeds_back(options: MethodOptions) -> bool:
    """Whether the codec is wrapped in ``error_feedback``."""
    applies = METHODS[options.method].feedback
    applies &= options.codec not in (*UNBIASED, "power_sgd", "none")
    return applies and options.error_feedback
