"""A SIGTERM that also kills a loader's workers stops ``fit`` like any other."""

import signal

import pytest

from tests.support.one_weight import make, rows, saved_steps, weight

pytestmark = pytest.mark.slow


def die():
    signal.raise_signal(signal.SIGTERM)
    raise RuntimeError("a worker has died")


@pytest.mark.parametrize("save_every", [2, 100])
def test_the_run_saves_and_resumes_with_the_lost_batch(tmp_path, save_every):
    def dying(number):
        return die() if number == 2 else rows(2**number)

    options = {"save_every": save_every, "plot": False}
    assert not make().fit(dying, tmp_path, 3, **options).finished
    assert saved_steps(tmp_path) == [2]
    trainer = make()
    assert trainer.fit(lambda number: rows(2**number), tmp_path, 3, **options).finished
    assert weight(trainer) == 1 / 8 + 2 / 4 + 4 / 2


def test_a_lost_last_evaluation_runs_on_resume(tmp_path):
    trainer = make()
    assert not trainer.fit(
        [rows(1)], tmp_path, 1, on_evaluation=lambda _: die(), plot=False
    ).finished
    result = trainer.fit([rows(1)], tmp_path, 1, on_evaluation=lambda _: {"score": 1}, plot=False)
    assert result.finished
    assert result.rows[-1]["val_score"] == 1
