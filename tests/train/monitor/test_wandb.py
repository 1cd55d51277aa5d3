"""``WeightsAndBiases`` against the package itself, which stays offline."""

import contextlib

import numpy as np
import pytest

from jdml.train import MetricsLog, PoissonSampler, WeightsAndBiases, WithPrivateMetrics
from tests.support.one_weight import make

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def wandb(tmp_path_factory):
    folder = str(tmp_path_factory.mktemp("wandb"))
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("WANDB_MODE", "offline")
        patch.setenv("WANDB_ERROR_REPORTING", "false")
        for name in ("WANDB_DIR", "WANDB_CACHE_DIR", "WANDB_CONFIG_DIR", "WANDB_DATA_DIR"):
            patch.setenv(name, folder)
        module = pytest.importorskip("wandb")
        yield module
        module.teardown()


@pytest.fixture
def finished(wandb, monkeypatch):
    """The id, the last logged step and the exit code of each run that has been finished."""
    runs = []
    finish = wandb.Run.finish

    def record_and_finish(run, exit_code=None):
        runs.append((run.id, run.summary.get("step"), exit_code))
        finish(run, exit_code)

    monkeypatch.setattr(wandb.Run, "finish", record_and_finish)
    return runs


def train(tracker, folder, first, last, error=None):
    with MetricsLog(folder / "metrics.jsonl", first, trackers=[tracker]) as log:
        for step in range(first + 1, last + 1):
            log.append({"step": step, "loss": 1 / step, "load": [1, 2]})
        if error:
            raise error


def test_a_longer_run_and_a_restart_continue_under_one_id(wandb, finished, tmp_path):
    tracker = WeightsAndBiases("plots", tmp_path)
    train(tracker, tmp_path, 0, 2)
    train(tracker, tmp_path, 2, 4)
    train(WeightsAndBiases("plots", tmp_path), tmp_path, 3, 5)
    run_id = (tmp_path / "wandb-run-id").read_text().strip()
    assert finished == [(run_id, 2, 0), (run_id, 4, 0), (run_id, 5, 0)]
    assert wandb.run is None


def test_the_scripts_run_gets_the_records_and_stays_open(wandb, finished, tmp_path):
    with wandb.init(project="plots", config={"seed": 1}) as own:
        train(WeightsAndBiases("plots", tmp_path, "first", {"rate": 0.5}), tmp_path, 0, 2)
        own.log({"accuracy": 0.75})
        logged = {name: own.summary[name] for name in ("loss", "load/1", "accuracy")}
        assert logged == {"loss": 0.5, "load/1": 2, "accuracy": 0.75}
        assert (own.name, dict(own.config)) == ("first", {"seed": 1, "rate": 0.5})
    assert not finished


def test_the_scripts_run_of_another_project_is_left_alone(wandb, finished, tmp_path):
    with wandb.init(project="other") as own:
        train(WeightsAndBiases("plots", tmp_path), tmp_path, 0, 2)
        own.log({"accuracy": 0.75})
        assert wandb.run is own
        assert own.summary.get("loss") is None
    assert finished == [((tmp_path / "wandb-run-id").read_text().strip(), 2, 0)]


@pytest.mark.parametrize(
    ("error", "exit_code"), [(ZeroDivisionError(), 1), (SystemExit(3), 1), (SystemExit(0), 0)]
)
def test_a_crash_fails_the_run(finished, tmp_path, error, exit_code):
    with contextlib.suppress(type(error)):
        train(WeightsAndBiases("plots", tmp_path), tmp_path, 0, 1, error)
    assert [code for *_, code in finished] == [exit_code]


def test_a_retry_after_an_error_succeeds(finished, tmp_path):
    try:
        raise MemoryError
    except MemoryError:
        train(WeightsAndBiases("plots", tmp_path), tmp_path, 0, 1)
    assert [code for *_, code in finished] == [0]


def fit_privately(folder, *trackers):
    sampler = PoissonSampler(np.ones((32, 1), np.float32), 4, multiple_of=2)
    trainer = make(privacy=sampler.privacy(epsilon=1.0, delta=1e-3, num_steps=2))
    trainer.fit(sampler, folder, 2, trackers=trackers, plot=False)


@pytest.mark.parametrize("is_informed", [False, True])
def test_wandb_stores_private_metrics_only_on_request(wandb, tmp_path, is_informed):
    tracker = WeightsAndBiases("plots", tmp_path / "plots")
    fit_privately(tmp_path / "run", WithPrivateMetrics(tracker) if is_informed else tracker)
    (run,) = (tmp_path / "plots/wandb").glob("offline-run-*")
    stored = b"".join(x.read_bytes() for x in (*run.glob("*.wandb"), *run.glob("files/*.log")))
    assert b"epsilon" in stored
    assert (b"clipped" in stored) == is_informed


def test_a_private_run_does_not_print_into_the_scripts_run(wandb, tmp_path):
    with wandb.init(project="plots"), pytest.raises(ValueError, match="WANDB_CONSOLE=off"):
        fit_privately(tmp_path / "refused")
    assert not (tmp_path / "refused").exists()
    with wandb.init(project="plots", settings={"console": "off"}):
        fit_privately(tmp_path / "run")
