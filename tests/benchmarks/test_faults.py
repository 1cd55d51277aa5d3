"""The benchmark of failures: runs with several processes, and its tables."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.faults import hangs, lines, table
from jdml.runtime.rendezvous import meet
from jdml.runtime.watchdog import StatusReport, complaint
from tests.runtime.ports import reserved_port

ROOT = Path(__file__).resolve().parents[2]


@pytest.mark.slow
def test_a_short_campaign_finds_no_fault(tmp_path):
    """Its runs of two processes share a compilation cache, which must not cause a deadlock."""
    arguments = "--parts lines --lines 1 --parts files --files 2"
    arguments += " --parts kills --kills 1 --places disk --processes 2 --grace 500"
    command = [sys.executable, "-m", "benchmarks.faults", *arguments.split(), "--out", tmp_path]
    subprocess.run(command, cwd=ROOT, check=True)
    results = [json.loads(x) for x in (tmp_path / "results.jsonl").read_text().splitlines()]
    assert [result["part"] for result in results[:4]] == ["lines", "files", "files", "kills"]
    assert results[-1]["kills"]
    assert not table.faults(results)


def test_mistyped_lines_are_of_every_command():
    found = lines.mistyped()
    assert {f"experiments/{name}/run.py" for name in lines.EXPERIMENTS} < {c for c, _ in found}
    assert ("experiments/train_lm/run.py", ["--clip", "nan"]) in found
    assert lines.choose(150) == lines.choose(150)


@pytest.mark.parametrize("present", [0, 1])
def test_the_campaign_expects_the_message_about_an_absent_process(present):
    case = next(c for c in hangs.CASES if c.absent and c.rank == 1 - present)
    with reserved_port() as port, pytest.raises(TimeoutError, match=case.said):
        meet(f"127.0.0.1:{port}", 2, present, 0.3)


def test_the_campaign_expects_the_message_about_a_suspended_process():
    reports = {0: StatusReport(8, "step 7", "50"), 1: StatusReport(8, "step 7", "30")}
    text, _ = complaint(reports, 0, 2, 20, [1])
    suspended = next(c for c in hangs.CASES if c.stops_in and c.rank == 1)
    assert suspended.said.format("'step 7'") in text
    assert suspended.said.format("'step 6'") not in text


def test_the_table_has_a_row_for_every_way_to_hang():
    good = {
        "part": "hangs",
        "what": "stands still in a save",
        "rank": 1,
        "limit": 10.0,
        "ended": True,
        "seconds": 12.3,
        "status": 1,
        "named": True,
    }
    silent = good | {"named": False}
    results = [good, silent, good, good | {"what": "is never started", "ended": False}]
    assert table.faults(results) == [results[1], results[3]]
    rows = table.table(results).splitlines()[2:]
    assert (
        "still in a save, with a limit of 10 s | 3 | 3 end, after 12 s at most; 2 name" in rows[0]
    )
    assert "is never started, with a limit of 10 s | 1 | 0 end" in rows[1]


def test_the_table_counts_what_went_wrong():
    good = {"part": "files", "restored": 2, "wrong": False, "saves": True}
    bad = good | {"wrong": True}
    assert table.faults([good, bad]) == [bad]
    assert "| 2 | 1 restored wrongly, 0 not restored" in table.table([good, bad])
