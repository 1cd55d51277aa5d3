"""The time-to-loss benchmark: two programs train one model, and results are saved."""

import dataclasses
import json

import jax
import numpy as np
import pytest

from benchmarks.harness.task import is_decayed
from benchmarks.time_to_loss import __main__ as benchmark
from benchmarks.time_to_loss import measure
from benchmarks.time_to_loss.problem import ONE_BIT_ADAM, Problem, Shape, Task, write_problem
from benchmarks.time_to_loss.results import AtRate, Phase, Result, load

TINY = Task(
    shape=Shape(num_layers=2, embed_dim=32, num_heads=4, num_kv_heads=2, head_dim=8, mlp_dim=48),
    num_workers=2,
    batch=2,
    seq_len=16,
    steps=28,
    eval_every=14,
    eval_batches=1,
)


@pytest.fixture(scope="module")
def problem(tmp_path_factory):
    path = tmp_path_factory.mktemp("problem") / "problem.npz"
    write_problem(TINY, path)
    return path


def test_the_default_task_is_of_three_million_parameters():
    from jdml.models import TransformerConfig

    config = TransformerConfig(**dataclasses.asdict(Shape()))
    assert 2.9e6 < config.num_params < 3.2e6


@pytest.mark.slow
def test_workers_share_out_the_rows(problem):
    whole = Problem(str(problem), 0, 1)
    parts = [Problem(str(problem), k, 2) for k in range(2)]
    assert whole.train.shape == (28, 4, 17)
    np.testing.assert_array_equal(np.concatenate([p.train for p in parts], axis=1), whole.train)
    np.testing.assert_array_equal(np.concatenate([p.valid for p in parts], axis=1), whole.valid)
    assert whole.rates[0] == 0
    assert len(whole.rates) == TINY.steps


def test_tasks_are_told_apart():
    assert TINY.fingerprint() != Task().fingerprint()
    assert Task().fingerprint() == Task().fingerprint()


@pytest.mark.slow
@pytest.mark.peers
def test_the_twin_has_the_loss_and_the_gradient_of_the_model(problem):
    import torch

    from benchmarks.time_to_loss.twin import Twin, to_jdml, to_torch
    from benchmarks.time_to_loss.worker_jdml import loss_of, tree_of
    from jdml.sharding import no_mesh
    from jdml.sharding.paths import leaves_with_paths

    whole = Problem(str(problem), 0, 1)
    with no_mesh():
        loss, gradient = jax.jit(
            jax.value_and_grad(lambda p: loss_of(TINY.shape)(p, whole.train[0], None)[0])
        )(tree_of(whole.weights))
    twin = Twin(TINY.shape)
    twin.load_state_dict(to_torch(whole.weights, TINY.shape))
    twin_loss = twin(torch.from_numpy(whole.train[0]).long())
    twin_loss.backward()
    assert float(twin_loss.detach()) == pytest.approx(float(loss), rel=1e-6)
    found = to_jdml({n: p.grad for n, p in twin.named_parameters()}, whole.weights)
    wanted = dict(leaves_with_paths(gradient))
    assert found.keys() == wanted.keys()
    for name, x in wanted.items():
        np.testing.assert_allclose(found[name], x, atol=1e-5 * np.abs(x).max(), err_msg=name)
    decayed = {n for n, _ in twin.named_parameters() if is_decayed(n)}
    assert len(decayed) == 2 + 2 * 7  # embedding, head, and seven kernels in each of two layers


@pytest.mark.slow
@pytest.mark.peers
@pytest.mark.parametrize(
    "methods", [(ONE_BIT_ADAM,), ("exact", "torch f32")], ids=["jdml", "torch"]
)
def test_a_run_in_miniature_is_measured_once(network, tmp_path, methods):
    options = benchmark.Options(TINY, (100.0,), methods, target=10.0, timed_steps=1, out=tmp_path)
    benchmark.main(options)
    before = {file.name: file.stat().st_mtime_ns for file in tmp_path.iterdir()}
    results = benchmark.run(options, benchmark.console_of_tables())
    assert {file.name: file.stat().st_mtime_ns for file in tmp_path.iterdir()} == before
    assert tuple(results) == methods
    for result in results.values():
        assert len(result.losses) == TINY.steps
        assert [step for step, _ in result.validation] == [0, 14, 28]
        phases = 2 if result.name == ONE_BIT_ADAM else 1
        assert [len(phase.seconds) for phase in result.rates["100"].phases] == [1] * phases
        assert result.steps_to(10.0) == 0
    if "torch f32" in results:
        np.testing.assert_allclose(results["torch f32"].losses, results["exact"].losses, rtol=1e-4)
    assert (tmp_path / "time_to_loss.png").stat().st_size > 10_000


def result(name: str, step_seconds: float, alone: float = 0.1) -> Result:
    return Result(
        name,
        "task",
        losses=[4.0, 2.0, 1.0],
        validation=[(0, 5.0), (10, 3.0), (20, 1.0)],
        alone=[alone],
        rates={"50": AtRate([Phase(0, [step_seconds], 1e6)], [4.0])},
    )


def test_time_to_a_loss_between_two_validations():
    one = result("int8", step_seconds=0.5)
    assert one.steps_to(5.0) == 0
    assert one.steps_to(2.0) == 15
    assert one.seconds_to(2.0, "50") == 7.5
    assert one.exchange_seconds("50") == pytest.approx(0.4)
    assert one.steps_to(0.9) is None
    assert one.seconds_to(0.9, "50") is None


def test_a_run_too_short_to_be_timed_is_refused(tmp_path):
    plan = benchmark.Plan(TINY, (50.0,), timed_steps=10, full=False, out=tmp_path)
    plan.check("exact")
    with pytest.raises(
        ValueError, match=r"1-bit Adam: timing needs 13 steps from step 0 .* has only 4"
    ):
        plan.check(ONE_BIT_ADAM)


@pytest.mark.parametrize(("seconds", "asked"), [(2.0, [1, 2, 10]), (80.0, [1, 2])])
def test_slow_steps_are_timed_twice(seconds, asked, tmp_path, monkeypatch):
    """Two exact exchanges over a slow link are as good as ten, and take minutes less."""
    monkeypatch.setattr(measure, "shape", lambda workers, rate: None)
    steps_asked = []

    class Crew:
        def ask(self, what, steps=0, **_):
            if what == "train":
                steps_asked.append(steps)
            ends = (seconds * np.arange(1, steps + 1)).tolist()
            return [{"begin": 0.0, "ends": ends, "losses": [1.0] * steps, "sent": 8.0 * steps}]

    plan = benchmark.Plan(TINY, (50.0,), 10, full=False, out=tmp_path, slow_s=15.0)
    one = Result("exact", "task", losses=[1.0] * TINY.steps, alone=[0.1])
    measure.Run(plan, [], Crew()).time(one, lambda what, steps: None)
    assert steps_asked == asked
    assert one.rates["50"].step_seconds == seconds
    assert one.rates["50"].sent_bytes == 8


def test_phases_add_up():
    at = AtRate([Phase(0, [3.0], 9e6), Phase(30, [0.5, 0.4, 0.6], 1e6)], [])
    assert at.seconds_of(10) == 30
    assert at.seconds_of(30) == 90
    assert at.seconds_of(40) == pytest.approx(95)
    assert at.step_seconds == 0.5
    assert at.sent_bytes == 1e6


def test_results_are_kept_for_their_task_alone(tmp_path):
    one = result("top 1 % + int8 + EF all_gather", 0.5)
    one.save(tmp_path)
    (file,) = tmp_path.iterdir()
    assert file.name == "top-1-percent-with-int8-with-EF-all-gather.json"
    assert json.loads(file.read_text())["rates"]["50"]["phases"][0]["seconds"] == [0.5]
    again = load(tmp_path, one.name, "task")
    assert again.rates["50"].step_seconds == 0.5
    assert again.steps_to(2.0) == 15
    assert not load(tmp_path, one.name, "another").losses
    assert not load(tmp_path, "int8", "task").losses
