"""What a user sees while a run waits."""

import io
import queue

from rich.console import Console

from jdml.train.monitor import progress
from tests.support.waiting import PATIENCE


def test_a_long_wait_is_reported_whenever_its_time_has_doubled():
    lines = queue.Queue()
    with progress.log_if_slow(lines.put, "compiling", seconds=0.01):
        seen = [lines.get(timeout=PATIENCE) for _ in range(3)]
    assert seen == [f"still compiling, after {x} s" for x in (0.01, 0.02, 0.04)]


def test_quick_steps_print_few_lines(monkeypatch):
    now, output = 0, io.StringIO()
    monkeypatch.setattr(progress.time, "perf_counter", lambda: now)
    display = progress.ProgressDisplay(Console(file=output), "run", 0, 32)
    for step in range(1, 33):
        now += progress.MIN_LINE_SECONDS if step == 20 else 0.1
        display.update({"step": step, "loss": 1.0, "bytes_sent": 0})
    steps = [line.split()[1] for line in output.getvalue().splitlines()]
    assert steps == ["1/32", "4/32", "20/32", "32/32"]


def test_the_time_left_counts_steps_and_evaluations_but_no_compilation(monkeypatch):
    now, output = 0, io.StringIO()
    monkeypatch.setattr(progress.time, "perf_counter", lambda: now)
    monkeypatch.setattr(progress, "MIN_LINE_SECONDS", 0)
    display = progress.ProgressDisplay(Console(file=output), "run", 0, 12, eval_every=4)
    for step in range(1, 10):
        now += {4: 100, 8: 11}.get(step, 1)
        if step in (2, 8):  # batches of a new shape
            now += 50
            display.exclude_time(50)
        row = {"step": step, "loss": 1.0, "bytes_sent": 0}
        display.update(row, evaluated=None if step % 4 else [])
    left = [x.split()[-2] for x in output.getvalue().splitlines()]
    assert left[3:5] + left[7:] == ["0:00:08", "0:00:07", "0:00:14", "0:00:13"]
