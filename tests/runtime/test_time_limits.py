import threading
import types

import pytest

from jdml.runtime import time_limits
from jdml.runtime.time_limits import TimeLimits
from tests.support.waiting import PATIENCE, wait_until

SIZE = 4 << 20


@pytest.fixture
def transfer(monkeypatch):
    """Moves ``SIZE`` bytes at a speed, on a clock of its own; returns the number of time-outs."""
    clock = types.SimpleNamespace(now=0.0, monotonic=lambda: clock.now)
    monkeypatch.setattr(time_limits, "time", clock)

    def repeated(limits, bytes_per_s, size=SIZE):
        def request():
            clock.now += min(SIZE / bytes_per_s, time_limits.seconds_left() + 1)
            time_limits.seconds_left()
            return bytes(SIZE)

        for failures in range(9):
            try:
                limits.run(request, "reading", "a", size, 30.0)
                return failures
            except TimeoutError:
                pass
        return None

    return repeated


def test_the_limit_follows_the_link(transfer):
    limits, slow = TimeLimits(), 60_000 / 4
    assert [transfer(limits, speed) for speed in (slow, 60_000, slow)] == [0, 0, 0]
    assert [transfer(limits, 1e8) for _ in range(8)] == [0] * 8
    assert limits.limit("reading", "a", SIZE, 30.0) < 31
    assert [transfer(limits, slow) for _ in range(2)] == [1, 0]


def test_the_limit_for_an_unknown_size_doubles_up_to_a_bound(transfer):
    limits = TimeLimits()
    assert transfer(limits, 60_000 / 4, size=0) == 4  # 280 s are more than 30, 60, 120 and 240
    assert limits.limit("reading", "a", 0, 30.0) == 30
    assert transfer(limits, 1, size=0) is None
    assert [limits.limit("reading", name, 0, 30.0) for name in "ab"] == [720, 30]


def test_threads_are_reused_and_end_when_idle(monkeypatch):
    monkeypatch.setattr(time_limits, "_IDLE_SECONDS", PATIENCE)
    limits = TimeLimits()
    (thread,) = {limits.run(threading.current_thread, "asking", "a", 0, PATIENCE) for _ in range(9)}
    monkeypatch.setattr(time_limits, "_IDLE_SECONDS", 0.001)
    limits.run(int, "asking", "a", 0, PATIENCE)
    wait_until(lambda: not thread.is_alive())
    assert limits.run(int, "asking", "a", 0, PATIENCE) == 0


def test_only_so_many_threads_hang(monkeypatch):
    monkeypatch.setattr(time_limits, "ABANDONED", 3)
    limits, released, before = TimeLimits(), threading.Event(), set(threading.enumerate())
    for name in "abcdef":
        with pytest.raises(TimeoutError):
            limits.run(released.wait, "waiting", name, 0, 0.001)
    assert [thread.daemon for thread in set(threading.enumerate()) - before] == [True] * 3
    released.set()
    wait_until(lambda: any(future.done() for future in limits._abandoned))
    assert limits.run(int, "waiting", "a", 0, PATIENCE) == 0
