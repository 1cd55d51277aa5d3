"""Messages show a codec as the call that creates it."""

import pytest

from jdml.communicate import codecs, error_feedback
from jdml.communicate.codecs.names import format_codec

CALLS = [
    *("int8()", "int4(block=256)", "int2(rounding='stochastic')", "fp8(format='e5m2')", "bf16()"),
    *("e3m0()", "e3m0_row()", "identity()", "one_bit()", "qsgd(4)", "terngrad()", "power_sgd(2)"),
    *("random_k(8)", "threshold(0.5, 8)", "error_feedback(top_k(0.01, values=int8()))"),
    "error_feedback(int4(), two_sided=False)",
]


@pytest.mark.parametrize("call", CALLS)
def test_a_codec_is_shown_as_it_was_written(call):
    assert format_codec(eval(call, vars(codecs) | {"error_feedback": error_feedback})) == call


def test_other_values_keep_their_repr():
    for value in (None, "int8", codecs.int8, range(2)):
        assert format_codec(value) == repr(value)


def test_the_repr_that_checkpoints_store_is_unchanged():
    stored = "BlockInt(bits=8, block=256, scaling='absmax', rounding='nearest')"
    assert repr(codecs.int8()) == stored
