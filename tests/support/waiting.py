"""Waits for events, so that no test depends on the speed of the machine."""

import time

PATIENCE = 240
"""Seconds after which a wait counts as a hang. What a test lets hang sleeps longer than this."""


def wait_until(condition):
    end = time.monotonic() + PATIENCE
    while not condition():
        assert time.monotonic() < end, "the condition never became true"
        time.sleep(0.01)
