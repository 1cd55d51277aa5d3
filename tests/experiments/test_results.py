"""What all experiments print: their progress, their cells for several runs, and their files."""

import io
import math

from rich.console import Console

from experiments.progress import track
from experiments.results import write_results
from experiments.tables import spread, spread_of


def test_a_log_shows_progress_and_names_the_files(tmp_path):
    console = Console(file=(printed := io.StringIO()), force_terminal=False)
    assert list(track(iter("ab"), "training", console, str.upper)) == ["a", "b"]
    write_results(tmp_path, ["a table"], {"a.png": lambda path: path.touch()}, console)
    first, *_, last = printed.getvalue().splitlines()
    assert first == "training  1/2  A"
    assert last == f"Wrote to {tmp_path}: summary.txt, a.png"
    assert {path.name for path in tmp_path.iterdir()} == {"summary.txt", "a.png"}


def test_a_terminal_gets_all_runs():
    console = Console(file=io.StringIO(), force_terminal=True)
    assert list(track(iter("ab"), "training", console)) == ["a", "b"]


def test_only_several_runs_have_a_deviation():
    assert [spread(x, 1) for x in ([1], [1, 2], [1, math.nan])] == ["1.0", "1.5 ± 0.5", "–"]
    assert spread_of(1) == "one run"
