"""No way to train exceeds a privacy budget, takes other batches, or publishes exact metrics."""

import dataclasses
import functools
import shutil
import subprocess
import sys
from types import SimpleNamespace

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from jdml import islands
from jdml.migrations.privacy import count_steps_without_ledger
from jdml.sharding import make_mesh
from jdml.train import (
    Checkpointer,
    MetricsLog,
    PoissonSample,
    PoissonSampler,
    Privacy,
    WithPrivateMetrics,
    epsilon_of,
    fit,
    make_step,
    run,
)
from jdml.train.privacy.budget import PrivacyBudget
from jdml.train.privacy.draws import use_draws
from jdml.train.privacy.guarantee import PrivacyGuarantee
from jdml.train.privacy.ledger import RunFolders, read_ledger
from jdml.train.privacy.resuming import continue_run
from jdml.train.privacy.terms import DPConfig
from tests.support.one_weight import SGD, loss_fn, make, rows, saved_steps
from tests.support.waiting import PATIENCE

START = {"w": np.zeros(1, np.float32)}
SPENT = "budget, ε = 1, is spent"
PRIVATE_RUN = "holds a private run"


@pytest.fixture(autouse=True)
def without_pictures(monkeypatch):
    monkeypatch.setattr("jdml.trainer.trainer.plot_losses", lambda *_: None)


def new_sampler(num_rows=32, multiple_of=2):
    return PoissonSampler(np.ones((num_rows, 1), np.float32), 4, multiple_of=multiple_of)


@functools.cache
def calibrate(num_steps, epsilon):
    return new_sampler().privacy(epsilon=epsilon, delta=1e-3, num_steps=num_steps)


def new_privacy(num_steps=4, epsilon=1.0):
    """What a new start of the script gets from its sampler."""
    privacy = calibrate(num_steps, epsilon)
    return dataclasses.replace(privacy, budget=PrivacyBudget(privacy.budget.config, num_steps))


def new_step(privacy, **options):
    def loss(weights, x, key):
        return loss_fn(weights, x), {}

    mesh = make_mesh({"data": 1}, devices=jax.devices()[:1])
    return make_step(loss, SGD, mesh, privacy=privacy, **options)


def owner_only(path):
    return not path.stat().st_mode & 0o077


@pytest.mark.slow
def test_steps_are_recorded_before_they_run(tmp_path):
    terms = DPConfig(1.0, 1e-5, 0.1, 10, 1000, 10.0, 0.0)
    terms = dataclasses.replace(terms, epsilon=terms.epsilon_after(300))
    taken = 0
    for num_steps, is_killed in (4, True), (1, False), (5, True), (287, False):
        budget = PrivacyBudget(terms, 300)
        continue_run("run", RunFolders.of_run(tmp_path), Privacy(10.0, 0.1, 10, budget=budget))
        for _ in range(num_steps):
            budget.spend(1)
            taken += 1
            assert taken <= read_ledger(tmp_path).steps
        if not is_killed:
            budget.settle()
    # Steps are reserved in blocks of three, so each kill costs 6.
    assert (budget.steps_left, read_ledger(tmp_path).steps) == (0, 300)
    assert budget.epsilon == terms.epsilon < terms.epsilon_after(301)
    with pytest.raises(ValueError, match="is spent"):
        budget.spend(1)
    next((tmp_path / "privacy").iterdir()).write_text("{")
    with pytest.raises(ValueError, match="cannot know"):
        read_ledger(tmp_path)


def test_each_sample_of_the_accounted_rate_is_used_once():
    config = DPConfig(1.0, 1e-3, 1.0, 4, 32, 1.0, 0.0)
    sampler = new_sampler()
    first, second, *stacked = (next(sampler) for _ in range(4))
    use_draws(jax.device_put(second), config)
    use_draws(PoissonSample(first.rows * 2, first.present.copy()), config)
    use_draws(jax.tree.map(lambda *xs: np.stack(xs), *stacked), config)
    use_draws(next(new_sampler(multiple_of=7)), config)
    often_cut = PoissonSampler(np.ones(32), 4, cut_probability=0.1)
    made_up = PoissonSample(first.rows, np.ones(sampler.size, bool))
    for batch in first, stacked[1], next(new_sampler(31)), next(often_cut), made_up, first.rows:
        with pytest.raises(ValueError, match=r"new sample at the rate 0\.125"):
            use_draws(batch, config)
    everything = next(new_sampler(4))
    for _ in range(2):
        use_draws(everything, dataclasses.replace(config, num_documents=4))


@pytest.mark.slow
def test_one_privacy_has_one_budget_in_all_folders(tmp_path):
    sampler, privacy = new_sampler(), new_privacy()
    trainer = make(privacy=privacy)
    for _ in range(2):
        trainer.fit(sampler, tmp_path / "first", 2)
    trainer.step(next(sampler))
    trainer.lower()
    trainer.explain()
    trainer.verify(next(sampler))
    assert privacy.budget.spent == 3
    result = trainer.fit(sampler, tmp_path / "second", 200)
    assert (result.finished, result.step) == (True, 1)
    assert 0.99 < result.rows[-1]["epsilon"] <= 1
    with pytest.raises(ValueError, match=SPENT):
        trainer.step(next(sampler))
    with pytest.raises(ValueError, match=SPENT):
        trainer.fit(sampler, tmp_path / "third", 1)
    with pytest.raises(ValueError, match="always enforced"):
        trainer.fit(sampler, tmp_path / "third", 1, enforce_budget=False)
    with pytest.raises(ValueError, match="budget=None"):
        dataclasses.replace(privacy, noise_multiplier=0.0)
    resumed = make(privacy=new_privacy())
    assert resumed.fit(sampler, tmp_path / "second", 200, if_finished="return").step == 1


@pytest.mark.slow
def test_lost_steps_count_also_without_a_ledger_and_a_larger_epsilon_extends_a_run(tmp_path):
    first, second = new_privacy(), new_privacy(8, epsilon=1.2)
    folder, copy = tmp_path / "run", tmp_path / "copy"
    make(privacy=first).fit(new_sampler(), folder, 3, save_every=2)
    shutil.rmtree(folder / "checkpoints/3")
    shutil.copytree(folder, copy, ignore=shutil.ignore_patterns("privacy"))
    for where in folder, copy:
        result = make(privacy=new_privacy()).fit(new_sampler(), where, 4)
        assert (result.finished, result.step, read_ledger(where).steps) == (True, 3, 4)

    sampler = new_sampler(multiple_of=10)
    result = make(privacy=second).fit(sampler, folder, 100)

    def epsilon_after(count):
        steps = sampler.steps(first.noise_multiplier, 4)
        return epsilon_of([steps, sampler.steps(second.noise_multiplier, count)], 1e-3)

    assert result.rows[-1]["epsilon"] == pytest.approx(epsilon_after(result.step - 3))
    assert 1 < epsilon_after(result.step - 3) <= 1.2 < epsilon_after(result.step - 2)


def test_a_run_is_known_to_be_private_by_its_sampler():
    record = {"step": 6, "data": {"step": 4, "num_rows": 32, "sampling_rate": 0.125}}
    log = [{"step": step, "rows_not_finite": 0} for step in (5, 6, 9, 10)]
    assert PrivacyGuarantee.from_record(record).is_private
    assert count_steps_without_ledger(record, log) == 4 + 2
    public = {"step": 6, "data": {"step": 6}}
    assert not PrivacyGuarantee.from_record(public).is_private
    assert count_steps_without_ledger(public, [{"step": 7}]) == 0


@pytest.mark.slow
def test_fit_takes_mapped_samples_and_no_others(tmp_path):
    sampler, trainer = new_sampler(), make(privacy=new_privacy())
    refused = new_sampler(16), [next(sampler)], [rows(1)]
    for number, batches in enumerate(refused):
        with pytest.raises(ValueError, match=r"[sS]ampler"):
            trainer.fit(batches, tmp_path / str(number), 3)
    for num_steps in 2, 3:
        mapped = (PoissonSample(jnp.asarray(x) * 2, present) for x, present in sampler)
        assert trainer.fit(mapped, tmp_path / "mapped", num_steps).step == num_steps
    with pytest.raises(ValueError, match="the step is not private"):
        make().fit(sampler, tmp_path / "plain", 4)


@pytest.mark.slow
def test_the_steps_of_a_trainer_count_across_restarts(tmp_path):
    def start():
        trainer = make(privacy=(privacy := new_privacy()))
        trainer.restore(tmp_path, missing_ok=True)
        return trainer, privacy.budget

    sampler = new_sampler()
    start()[0].step(next(sampler))  # lost before the first checkpoint
    trainer, _ = start()
    trainer.step(next(sampler))
    trainer.save(tmp_path)
    trainer.step(next(sampler))  # lost
    trainer, budget = start()
    assert (trainer.step_number, budget.steps_left) == (1, 1)
    trainer.save(tmp_path / "copy")
    assert read_ledger(tmp_path / "copy").steps == 3
    assert owner_only(tmp_path / "copy")


@pytest.mark.slow
def test_fit_continues_the_saved_steps_of_a_trainer(tmp_path):
    sampler = new_sampler()
    trainer = make(privacy=new_privacy())
    trainer.step(next(sampler))
    trainer.save(tmp_path)
    result = make(privacy=new_privacy()).fit(new_sampler(), tmp_path, 4)
    assert [row["step"] for row in result.rows] == [2, 3, 4]
    assert read_ledger(tmp_path).steps == 4


@pytest.mark.slow
@pytest.mark.parametrize("target", ["state", "abstract", "shapes"])
def test_the_steps_of_a_custom_loop_count_across_restarts(target, tmp_path):
    sampler = new_sampler()
    init, step = new_step(new_privacy())
    state = init(START)
    with Checkpointer(tmp_path) as checkpointer:
        checkpointer.track(step)
        state, _ = step(state, next(sampler))
        assert read_ledger(RunFolders.of_checkpointer(tmp_path)).steps == 1
        checkpointer.save(1, {"state": state})
        step(state, next(sampler))  # lost
    assert owner_only(tmp_path)

    def restore(init):
        state = init(START) if target == "state" else init.abstract(START)
        if target == "shapes":
            state = jax.tree.map(
                lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=x.sharding), state
            )
        with Checkpointer(tmp_path) as checkpointer:
            return checkpointer.restore({"state": state}).state["state"]

    init, step = new_step(None)
    with pytest.raises(ValueError, match=PRIVATE_RUN):
        step(restore(init), rows(1))
    init, step = new_step(new_privacy())
    state, _ = step(restore(init), next(sampler))
    assert len(step.extra_args) == 2  # for a call of the compiled step
    with pytest.raises(ValueError, match=SPENT):
        step(state, next(sampler))
    assert read_ledger(RunFolders.of_checkpointer(tmp_path)).steps == 4


@pytest.mark.slow
def test_run_and_fit_of_a_step_share_a_budget(tmp_path):
    sampler = new_sampler()
    run(new_step(new_privacy(), steps_per_call=2), START, sampler, tmp_path, 2)
    init, step = new_step(new_privacy())
    with Checkpointer(tmp_path / "checkpoints") as checkpointer:
        state = checkpointer.restore(init.abstract(START)).state
        result = fit(step, state, sampler, 200, mesh=step.mesh, checkpointer=checkpointer)
    assert (result.finished, int(result.state.step)) == (True, 4)
    assert run(new_step(new_privacy()), START, sampler, tmp_path, 200).step == 4
    with pytest.raises(ValueError, match=PRIVATE_RUN):
        run(new_step(None), START, [rows(1)], tmp_path, 5)


@pytest.mark.slow
@pytest.mark.parametrize("has_budget", [True, False])
def test_a_private_run_does_not_resume_without_noise(has_budget, tmp_path):
    folder, sampler = tmp_path / "run", new_sampler()
    make(privacy=new_privacy() if has_budget else Privacy(1.0, 1.0, 4)).fit(sampler, folder, 2)
    trainer = make()
    for other, batches in (trainer, [rows(1)]), (make(privacy=Privacy(0.0, 1.0, 4)), sampler):
        with pytest.raises(ValueError, match=PRIVATE_RUN):
            other.fit(batches, folder, 4)
    trainer.restore(folder)
    with pytest.raises(ValueError, match=PRIVATE_RUN):
        trainer.step(rows(1))
    assert saved_steps(folder) == [2]
    trainer.load(folder)
    trainer.step(rows(1))


@pytest.mark.slow
def test_an_island_needs_a_budget_and_ends_with_it(tmp_path):
    def train(privacy, num_steps=20):
        island = islands.Island(tmp_path / "store", "home", every=2, require_privacy=True)
        made = new_step(privacy)
        return islands.run(made, START, new_sampler(), tmp_path / "run", num_steps, island=island)

    for noise in 0.0, 1.0:
        with pytest.raises(ValueError, match="needs noise and a budget"):
            train(Privacy(noise, 1.0, 4))
    assert not list(tmp_path.iterdir())
    for _ in range(2):
        result = train(new_privacy())
        assert (result.finished, result.step, read_ledger(tmp_path / "run").steps) == (True, 4, 4)


@pytest.mark.slow
def test_an_island_without_a_ledger_resumes_within_its_budget(tmp_path):
    island = islands.Island(tmp_path / "store", "home", every=2)
    uncounted = dataclasses.replace(new_privacy(), budget=None)
    for privacy, num_steps in (uncounted, 2), (new_privacy(), 20):
        made = new_step(privacy)
        result = islands.run(made, START, new_sampler(), tmp_path / "run", num_steps, island=island)
    assert result.step == read_ledger(tmp_path / "run").steps == 4


def test_trackers_get_exact_metrics_only_on_request(tmp_path):
    def tracker(rows):
        return SimpleNamespace(begin=rows.extend, append=rows.append, close=list)

    path, public, private = tmp_path / "metrics.jsonl", [], []
    logged = [{"step": 1, "loss": 2.0, "rows_not_finite": 0, "epsilon": 0.5}, {"step": 1, "a": 3}]
    trackers = [tracker(public), WithPrivateMetrics(tracker(private))]
    with MetricsLog(path, trackers=trackers) as log:
        for row in logged:
            log.append(row)
    MetricsLog(path, 1, trackers=trackers).close()
    assert public == 2 * [{"step": 1, "epsilon": 0.5}, {"step": 1}]
    assert private == 2 * logged
    assert owner_only(path)


TWO_PROCESSES = """
import sys, jdml, numpy as np, optax
from jdml.train import PoissonSampler

sampler = PoissonSampler(np.ones((32, 1), np.float32), 4, multiple_of=2)
privacy = sampler.privacy(epsilon=1.0, delta=1e-3, num_steps=4)
loss_fn = lambda w, x: ((w - x) ** 2).mean()
sample = next(sampler)
trainer = jdml.Trainer(np.zeros(1), loss_fn, optax.sgd(0.1), sample, privacy=privacy)
trainer.step(sample)
try:
    trainer.step(sample)
except ValueError:
    print("found", trainer.fit(sampler, sys.argv[1], 9, plot=False).step)
"""


@pytest.mark.slow
def test_two_processes_keep_one_budget(tmp_path):
    (script := tmp_path / "script.py").write_text(TWO_PROCESSES)
    launch = f"{sys.executable} -m jdml launch -n 2 --devices-per-process 1 --".split()
    command = [*launch, script, tmp_path / "run"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE, check=False)
    assert done.stdout.count("found 3") == 2, done.stdout + done.stderr
    assert read_ledger(tmp_path / "run").steps == 4
