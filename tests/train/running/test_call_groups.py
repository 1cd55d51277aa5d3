"""Short steps run in groups; ``groups_program.py`` has the checks for two processes."""

import re
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from jdml.aggregate import MethodDescription
from jdml.train import MetricsLog
from jdml.train.running.call_groups import GroupSizeTuner, TimingTotals
from jdml.train.running.rounds import RoundTracker
from jdml.train.running.schedule import RunSchedule
from jdml.train.running.settings import EvalSettings, SaveSettings
from tests.support.compiling import child_environment
from tests.support.renumbered import RENUMBERED

PROGRAM = Path(__file__).with_name("groups_program.py")


@pytest.mark.slow
def test_two_processes_get_the_results_of_single_steps(tmp_path):
    command = [sys.executable, "-m", "jdml", "launch", "-n", "2", "--", *RENUMBERED]
    done = subprocess.run(
        [*command, PROGRAM, tmp_path],
        cwd=PROGRAM.parents[3],
        env=child_environment(),
        capture_output=True,
        text=True,
    )
    for name in re.findall(r"def (check_\w+)", PROGRAM.read_text()):
        assert done.stdout.count(f"passed {name}") == 2, done.stderr[-6000:]
    assert done.returncode == 0


@pytest.mark.parametrize(
    ("seconds", "reading", "expected"), [(0.001, 0, 32), (0.06, 0, 4), (2, 0, 1), (0.01, 0.008, 3)]
)
def test_a_group_is_short_and_waits_little_for_its_batches(seconds, reading, expected):
    size, sizes = GroupSizeTuner(steps_per_call=1), []
    for step in range(1, 10):  # the first step also loads the program
        size.update(TimingTotals(step, 60 + step * seconds, step * reading))
        sizes.append(size.calls)
    assert sizes == [1] * 8 + [expected]


@pytest.mark.parametrize(
    ("per_call", "period", "shift", "in_round", "expected"),
    [
        (1, 1, 0, "take", [10, 20, 25, 35, 40, 50, 54]),
        (1, 8, 0, "take", [8, 16, 24, 25, 32, 40, 48, 50, 54]),
        (1, 8, 3, "wait", [8, 16, 19, 25, 27, 35, 40, 43, 50, 51, 54]),
        (3, 1, 0, "take", [27, 42, 51, 54]),
    ],
)
def test_a_group_ends_where_something_is_due(per_call, period, shift, in_round, expected):
    """The method's counter is ``shift`` steps behind the run's."""
    step = SimpleNamespace(
        steps_per_call=per_call,
        layout=SimpleNamespace(
            method_with_rounds=MethodDescription("rounds", "weights", period=period)
        ),
        config=SimpleNamespace(skip_not_finite=False),
        function=SimpleNamespace(get_unweighted_metrics=lambda: ["branch.x"]),
    )
    rounds = RoundTracker(step, MetricsLog(None))
    rounds.start(SimpleNamespace(had_round=lambda metrics: metrics["branch.x"] == 1))
    schedule = RunSchedule(
        step=step,
        num_steps=54,
        has_checkpointer=True,
        saving=SaveSettings(every=40, in_round=in_round),
        evaluation=EvalSettings(dict, every=25, in_round=in_round),
        rounds=rounds,
    )
    ends = [0]
    while ends[-1] < 54:
        ends.append(ends[-1] + per_call * schedule.calls_in_group(ends[-1], max_calls=10))
        for number in range(ends[-2] + 1, ends[-1] + 1):
            rounds.add(number, {"branch.x": number > shift and (number - shift) % period == 0})
    assert ends[1:] == expected
