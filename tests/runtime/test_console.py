"""The library prints to a stream of any encoding, and leaves the stream as it is."""

import contextlib
import io

import pytest

from jdml.train.running.settings import MonitorSettings


@pytest.mark.parametrize(
    ("encoding", "expected"),
    [("ascii", r"2 \xd7 \xe9\u2026"), ("latin-1", r"2 × é\u2026"), ("utf-8", "2 × é…")],
)
def test_only_what_the_stream_lacks_is_replaced(encoding, expected):
    with contextlib.redirect_stdout(io.TextIOWrapper(io.BytesIO(), encoding)) as stream:
        MonitorSettings(name="jdml").log("2 × é…")
    assert stream.buffer.getvalue().decode(encoding) == f"jdml: {expected}\n"
    assert stream.errors == "strict"
