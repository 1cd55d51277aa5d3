"""Processes whose data fails at random steps; ``test_data_faults.py`` starts it.

Usage: ``data_faults_program.py FOLDER SEED CHECK...``, where a check is the name of a method or of
a function below. Each runs in all processes.
"""

import itertools
import random
import sys
from pathlib import Path
from typing import NamedTuple
from unittest import mock

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jdml
from jdml import aggregate, sharding, train
from jdml.communicate import error_feedback, post_local
from jdml.communicate.branch import branch
from jdml.communicate.codecs import int8
from jdml.communicate.topology import ring
from jdml.runtime import order, vote
from jdml.train.running import replay
from jdml.train.running.settings import HookResult
from jdml.train.step import round_forecast

ME, NUM_PROCESSES = jdml.initialize()
FOLDERS = (Path(sys.argv[1], str(number)) for number in itertools.count())
RANDOM = random.Random(sys.argv[2])
SGD, EVERY, NUM_STEPS = optax.sgd(0.1, momentum=0.9), 6, 24
START = np.zeros(4, np.float32)
round_forecast.HORIZON, replay.CALLS_PER_COPY = 10, 18  # so that short runs renew both


class CounterState(NamedTuple):
    steps: jax.Array


def unnamed_rounds():
    """A user's method whose conditional has no name, so that its rounds cannot be forecast."""

    def update(updates, state, params):
        def to_mean():
            return jax.tree.map(lambda w, u: jax.lax.pmean(w + u, "data") - w, params, updates)

        steps = state.steps + 1
        return branch(steps % EVERY == 0, to_mean, lambda: updates), CounterState(steps)

    return optax.GradientTransformation(lambda _: CounterState(jnp.int32(0)), update)


METHODS = {
    "plain": SGD,
    "int8": optax.chain(aggregate.mean_gradients("data", error_feedback(int8())), SGD),
    "server": aggregate.parameter_server(SGD, "data"),
    "local": optax.chain(SGD, aggregate.average_params("data", EVERY)),
    "schedule": optax.chain(SGD, aggregate.average_params("data", post_local(3, EVERY))),
    "admm": aggregate.consensus_admm(SGD, "data", every=EVERY),
    "elastic": optax.chain(SGD, aggregate.elastic_average("data", every=EVERY, alpha=0.2)),
    "gossip": optax.chain(SGD, aggregate.gossip("data", graph=ring(2), every=EVERY)),
    "delayed": optax.chain(SGD, aggregate.sparse_loco("data", every=EVERY, delay=2)),
    "unnamed": optax.chain(SGD, unnamed_rounds()),
}
FAULTS = {
    "ends": "batches have ended",
    "raises": "unreadable",
    "known shape": "differ in shape",
    "new shape": "differ in shape",
}


def batch_at(step, process=ME, length=None):
    """Odd and even steps have different shapes."""
    return np.random.default_rng([step, process]).random((2, length or 1 + step % 2, 4), "f")


class Stream:
    """A loader that has a fault in one process, after ``num_good`` batches. It reuses buffers."""

    def __init__(self, fault=None, process=None, num_good=None, before=lambda: None):
        self.fault, self.before, self.step = fault, before, 0
        self.buffers = [batch_at(0), batch_at(1)]
        self.faulty_step = num_good if process == ME else None

    def __next__(self):
        step, self.step = self.step, self.step + 1
        if self.faulty_step is None or step < self.faulty_step:
            self.before()
            self.buffers[step % 2][:] = batch_at(step)
            return self.buffers[step % 2]
        if "shape" in self.fault:
            return batch_at(step, length=3 if self.fault == "new shape" else 2 - step % 2)
        raise StopIteration if self.fault == "ends" else OSError("unreadable")

    def state_dict(self):
        return {"step": self.step}

    def load_state_dict(self, state):
        self.step = state["step"]


def loss_fn(w, x):
    return ((w - x) ** 2).mean()


def trainer_of(method, **options):
    options |= {"local_steps": True} if method == "unnamed" else {}
    if NUM_PROCESSES > 2:  # each worker has two hosts, which communicate in every step
        options |= {"mesh": {"data": 2, "fsdp": 2}, "specs": jax.P("fsdp")}
    options = {"mesh": {"data": 2}} | options
    return jdml.Trainer(
        {"w": START}, lambda w, x: loss_fn(w["w"], x), METHODS[method], batch_at(0), **options
    )


def fit(trainer, batches, folder, **options):
    """The weights and the losses of a run that starts from ``START``, or resumes."""
    trainer.load({"w": START})
    result = trainer.fit(batches, folder, NUM_STEPS, plot=False, **options)
    return sharding.to_host(result.params)["w"].tolist(), [row["loss"] for row in result.rows]


def local_sgd_in_numpy():
    weights, momentum = np.zeros((2, 2, 4))
    for step in range(NUM_STEPS):
        rows = np.stack([batch_at(step, process) for process in range(NUM_PROCESSES)])
        momentum = 0.9 * momentum + (weights - rows.reshape(2, -1, 4).mean(1)) / 2
        weights = weights - 0.1 * momentum
        if (step + 1) % EVERY == 0:
            weights[:] = weights.mean(0)
    return weights[0]


def fail_and_resume(trainer, fault, num_good, before=lambda: None, **options):
    """Returns the step that the fault has left, and the result of the resumed run."""
    folder, process = next(FOLDERS), RANDOM.randrange(NUM_PROCESSES)
    print(f"{fault} in process {process} after {num_good} batches", flush=True)
    with pytest.raises((ValueError, OSError), match=FAULTS[fault]) as raised:
        fit(trainer, Stream(fault, process, num_good, before), folder, **options)
    raised.match(f"process {process}")
    saved = train.Checkpointer(folder / "checkpoints", read_only=True).latest_step() or 0
    assert trainer.step_number == saved
    return saved, fit(trainer, Stream(), folder, **options)


def check_method(method):
    trainer = trainer_of(method)
    expected = fit(trainer, Stream(), next(FOLDERS))
    if method == "local":
        np.testing.assert_allclose(expected[0], local_sgd_in_numpy(), rtol=1e-5)  # float32
    for fault in FAULTS:
        num_good = RANDOM.randrange(NUM_STEPS)
        options = RANDOM.choice([{}, {"save_every": 5}, {"validation": [batch_at(0)]}])
        assert fail_and_resume(trainer, fault, num_good, **options) == (num_good, expected)


def as_on_accelerators():
    """The hosts vote through the coordinator, and log each call during the next one."""
    with (
        mock.patch.object(vote, "host_runs_ahead", return_value=True),
        mock.patch("jdml.train.running.loop.platform", return_value="gpu"),
    ):
        check_method("local")


def silence():
    """The processes compare their batches only before a round or a new shape."""
    counts = []
    stream = Stream(before=lambda: counts.append(order.position()[:2]))
    fit(trainer_of("local"), stream, next(FOLDERS))
    steps = [step for step, (x, y) in enumerate(itertools.pairwise(counts), 1) if x != y]
    assert steps == [1, 2, 6, 12, 18], steps


def limits():
    """If the steps cannot be repeated, an earlier state is saved, which resumes exactly."""
    trainer = trainer_of("local", local_steps=True)
    expected = fit(trainer, Stream(), next(FOLDERS))
    with mock.patch.object(replay, "MAX_BYTES", 1):
        assert fail_and_resume(trainer, "ends", 15, save_every=10) == (10, expected)
    assert fail_and_resume(trainer, "ends", 15, before=lambda: trainer.model) == (15, expected)

    def halve(state, number, metrics, stopping):
        if number == 14 and metrics is not None:
            return HookResult(state._replace(params={"w": state.params["w"] / 2}), number)

    expected = fit(trainer, Stream(), next(FOLDERS), between=halve)
    assert fail_and_resume(trainer, "raises", 15, between=halve) == (13, expected)


def means_in_every_step():
    """A hook and ``Trainer.step`` get the workers' means, so each batch is compared."""
    trainer = trainer_of("admm")
    assert fail_and_resume(trainer, "ends", 9, between=lambda *_: None)[0] == 9
    with pytest.raises(ValueError, match="differ in shape"):
        trainer.step(batch_at(ME))


def custom_loop():
    """It cannot save, but the job must end."""
    mesh = sharding.make_mesh({"data": 2})
    made = train.make_step(
        lambda w, x, _: (loss_fn(w, x), {}), METHODS["local"], mesh, local_steps=True
    )
    state, stream = made.init(START), Stream("known shape", 1, 4)
    for _ in range(EVERY):
        state, metrics = jax.block_until_ready(made.step(state, next(stream)))
    made.step.mean_metrics([metrics])


for name in sys.argv[3:]:
    check_method(name) if name in METHODS else globals()[name]()
    print(f"passed {name}", flush=True)
