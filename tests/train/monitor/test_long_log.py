"""A long log behaves like a plain list, although a resumed run reads only its end."""

import json
import pickle
import shutil
from types import SimpleNamespace

import jax
import numpy as np
import pytest

from jdml.recipes.pipeline import Outcome
from jdml.recipes.run.training import has_risen
from jdml.train import MetricsLog, read_metrics
from jdml.train.monitor.log_reader import LogReader
from jdml.train.monitor.log_rows import find_row, summarize
from jdml.train.monitor.metrics_log import copy_metrics, open_metrics
from jdml.train.running.result import RunResult, get_stored_fields, make_result
from jdml.trainer.fit.stopped import StoppedResult
from tests.weights.tensors import ONES, trainer_of

ROWS = [
    {"step": step, "loss": x, "skipped": int(x > 0.9), "seconds": 1, "bytes_sent": 0}
    | ({} if step % 70 else {"val_loss": x})
    for step, x in enumerate(np.random.default_rng(0).random(1000).tolist(), 1)
]


@pytest.fixture
def path(tmp_path, monkeypatch):
    for module in ("log_reader", "log_summary", "metrics_log"):
        monkeypatch.setattr(f"jdml.train.monitor.{module}.TAIL_BYTES", 500)
    monkeypatch.setattr("jdml.train.monitor.log_summary._MAX_INTERVALS", 16)
    with MetricsLog(tmp_path / "run/metrics.jsonl") as log:
        for row in ROWS:
            log.append(row)
    return log.path


def test_users_get_a_real_list(path):
    given = []
    with MetricsLog(path, 1000, trackers=[SimpleNamespace(begin=given.append, close=list)]):
        given.append(MetricsLog(path, 1000, write=False).rows)
    plain, lazy = (make_result({"w": 1}, {}, x, True, 9) for x in (ROWS, open_metrics(path)))
    for result in (lazy, StoppedResult(**get_stored_fields(lazy))):
        assert isinstance(result, RunResult)
        assert plain == result
        assert repr(result) == repr(plain)
        assert jax.tree.leaves(result) == jax.tree.leaves(plain)
        assert result.rows is result[2]
        given += [result.rows, result[1:][1], [*result][2], result._asdict()["rows"]]
        given += [result._replace(step=0).rows, pickle.loads(pickle.dumps(result)).rows]
    assert all(type(rows) is list and rows == ROWS for rows in given)


def test_old_records_leave_memory_in_every_process(tmp_path, monkeypatch):
    monkeypatch.setattr("jdml.train.monitor.metrics_log.RELEASE_BYTES", 2000)
    path = tmp_path / "metrics.jsonl"
    with MetricsLog(path) as log:
        other_process = MetricsLog(path, write=False)
        without_file = MetricsLog(tmp_path / "elsewhere", write=False)
        for row in ROWS:
            log.append(row)
            other_process.append(row | {"seconds": 1.000})
            without_file.append(row)
        for each in (log, other_process):
            assert len(each.lazy_rows.read_last(0)) < 60
            assert list(reversed(each.lazy_rows)) == ROWS[::-1]
            assert len(each.lazy_rows.read_last(0)) < 60
        for step in (995, 300):
            for each in (log, other_process):
                each.back_to(step)
                each.append({"step": step + 1})
                assert list(each.lazy_rows) == [*ROWS[:step], {"step": step + 1}]
    assert without_file.lazy_rows == ROWS


def test_resuming_a_hard_link_keeps_the_original(path, tmp_path):
    (copy := tmp_path / "copy").hardlink_to(path)
    with MetricsLog(copy, 100) as log:
        log.append({"step": 101})
    assert read_metrics(path) == ROWS
    assert read_metrics(copy) == log.rows == [*ROWS[:100], {"step": 101}]


def test_recipes_find_the_lowest_loss_and_the_saved_step(path):
    losses = [row["val_loss"] for row in ROWS[69::70]]
    expected = [min(losses[-n:]) > min(losses) + 0.01 for n in range(1, 16)]
    assert set(expected) == {True, False}
    assert [has_risen(open_metrics(path), n) for n in range(1, 16)] == expected
    assert not has_risen(ROWS[:69], 1)
    assert ROWS[332] in Outcome(open_metrics(path), ROWS[332], []).outline()


def test_lazy_rows_are_a_sequence(path):
    for use in (
        len,
        lambda rows: [*rows],
        lambda rows: [row["step"] for row in rows],
        lambda rows: (rows[-300], rows[-400:-2], rows[3]),
        lambda rows: list(reversed(rows)),
        lambda rows: [find_row(rows, step) for step in (0, 1, 500, 1000, 1001)],
    ):
        assert use(open_metrics(path)) == use(ROWS)
    rows = open_metrics(path)
    shutil.rmtree(path.parent)
    assert list(rows) == ROWS


def test_a_torn_log_goes_back_beyond_what_was_read(path, tmp_path):
    path.write_bytes(path.read_bytes()[:-5] + bytes(2000))
    for step in (0, 333, 2000):
        copy_metrics(path, tmp_path / "copy", step)
        assert (tmp_path / "copy").read_text() == "".join(
            json.dumps(x) + "\n" for x in ROWS[:-1][:step]
        )
    stale = open_metrics(path)
    with MetricsLog(path, 900) as log:
        other_process = MetricsLog(path, 900, write=False)
        for each in (log, other_process):
            each.back_to(300)
            each.append({"step": 301})
    assert summarize(log.lazy_rows).num_rows == 301
    assert log.rows == other_process.rows == read_metrics(path) == [*ROWS[:300], {"step": 301}]
    with pytest.raises(OSError, match="was removed or replaced"):
        len(stale)


@pytest.mark.parametrize("is_cached", [True, False])
def test_a_summary_keeps_totals_extremes_and_evaluations(path, is_cached):
    if not is_cached:
        path.with_name(".metrics.jsonl.summary").write_text("{")
    count, skipped, outline = summarize(open_metrics(path))
    assert (count, skipped) == (1000, sum(row["skipped"] for row in ROWS))
    assert len(outline) < 100
    assert max(ROWS, key=lambda row: row["loss"]) in outline
    assert [row for row in outline if "val_loss" in row] == ROWS[69::70]


@pytest.mark.slow
def test_fit_parses_only_the_end_of_its_log(path, tmp_path, monkeypatch):
    trainer = trainer_of({"w": ONES}, mesh={"data": 1}, skip_not_finite=True)
    options = {"validation": [ONES], "eval_every": 500, "best": "val_loss", "patience": 2}
    before = trainer.fit([ONES], tmp_path / "fit", 1000, plot=False, **options).rows
    parse, parsed = LogReader.parse, []
    monkeypatch.setattr(LogReader, "parse", lambda *x: parsed.append(x) or parse(*x))
    result = trainer.fit([ONES], tmp_path / "fit", 1002, **options)
    assert len(parsed) < 300
    assert result.rows[:1000] == before
    given = []
    trainer.fit([ONES], tmp_path / "fit", 1003, plot=False, stop_when=given.append, **options)
    assert type(given[0]) is type(result.rows) is list
