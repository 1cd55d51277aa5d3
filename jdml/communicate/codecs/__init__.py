"""Gradient compression: codecs that encode floats as packed bytes, and decode them.

A *row* is one message to be encoded, and its *payload* is the encoded form. The sparse codecs
select elements with a packed bit mask (``BitPacking``). A *place* is an element's bit position in
that mask.
"""

from jdml.communicate.codecs.base import Codec, Encoded, Payload, Reducer
from jdml.communicate.codecs.block_int import BlockInt, int2, int4, int8
from jdml.communicate.codecs.e3m0 import E3M0, E3M0Row, e3m0, e3m0_row
from jdml.communicate.codecs.fp8 import Fp8, fp8
from jdml.communicate.codecs.one_bit import OneBit, one_bit
from jdml.communicate.codecs.plain import Bf16, Identity, bf16, identity
from jdml.communicate.codecs.power_sgd import PowerSgd, PowerSgdState, power_sgd
from jdml.communicate.codecs.qsgd import Qsgd, qsgd
from jdml.communicate.codecs.random_k import RandomK, random_k
from jdml.communicate.codecs.terngrad import TernGrad, terngrad
from jdml.communicate.codecs.threshold import Threshold, threshold
from jdml.communicate.codecs.top_k import TopK, top_k

__all__ = [
    # Quantization
    "int8",
    "int4",
    "int2",
    "bf16",
    "fp8",
    "e3m0",
    "e3m0_row",
    "one_bit",
    "qsgd",
    "terngrad",
    # Sparsification and low rank
    "top_k",
    "random_k",
    "threshold",
    "power_sgd",
    # For a codec of your own
    "Codec",
    "Reducer",
    # Not in the reference: types of arguments and results, errors, and what pages mention
    "Encoded",
    "Payload",
    "BlockInt",
    "E3M0",
    "E3M0Row",
    "Fp8",
    "OneBit",
    "Bf16",
    "Identity",
    "PowerSgd",
    "PowerSgdState",
    "Qsgd",
    "RandomK",
    "TernGrad",
    "Threshold",
    "TopK",
    "identity",
]
