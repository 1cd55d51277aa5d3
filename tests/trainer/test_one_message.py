"""The collectives of a step with two workers, read from the compiled program."""

import io

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from rich.console import Console

import jdml
from jdml.aggregate import average_params, consensus_admm, mean_gradients
from jdml.communicate import error_feedback
from jdml.communicate.codecs import int4, int8, top_k
from jdml.sharding import collectives, make_mesh
from jdml.train import make_step
from jdml.trainer.build.step import build_step
from tests.support.plans import step_of

SGD = optax.sgd(0.1)
X = np.float32(np.random.default_rng(0).normal(size=(8, 32)))
WEIGHTS = {"kernel": np.float32(np.random.default_rng(1).normal(size=(32, 32)) / 8)}
FOUR_BITS = error_feedback(int4())


def loss_fn(weights, x):
    return jnp.mean((jnp.tanh(x @ weights["kernel"]) - x) ** 2)


def trainer_of(tx, workers=2, loss=loss_fn, **options):
    console = Console(file=io.StringIO(), width=400)
    mesh = {"data": workers}
    return jdml.Trainer(WEIGHTS, loss, tx, X, mesh=mesh, console=console, **options), console.file


def of_codec(program, mesh):
    """The collectives that carry bytes."""
    return [x for x in collectives(program.compile(), mesh) if "u8" in x.dtypes]


METHODS = {
    "int8": lambda topology: optax.chain(mean_gradients("data", int8(), topology), SGD),
    "int4": lambda topology: optax.chain(mean_gradients("data", FOUR_BITS, topology), SGD),
    "local": lambda topology: optax.chain(SGD, average_params("data", 2, None, int8(), topology)),
    "admm": lambda topology: consensus_admm(SGD, "data", 1.0, 2, codec=int8(), topology=topology),
}


@pytest.mark.slow
@pytest.mark.parametrize("method", METHODS)
def test_two_workers_send_one_message_with_no_more_bytes(method):
    (trainer, said), (given, _) = (trainer_of(METHODS[method](x)) for x in (None, "two_phase"))
    one, two = (of_codec(x.lower(), x.mesh) for x in (trainer, given))
    assert [x.kind for x in one] == ["all-gather"]
    assert [x.kind for x in two] == ["all-to-all", "all-gather"]
    assert one[0].sent_bytes <= sum(x.sent_bytes for x in two) + 8  # the loss and the norm
    assert "in one message" in said.getvalue()


@pytest.mark.parametrize(
    ("codec", "workers"), [(int8(), 4), (None, 2), (error_feedback(top_k(0.1)), 2)], ids=str
)
def test_other_exchanges_keep_their_topology(codec, workers):
    trainer, _ = trainer_of(optax.chain(mean_gradients("data", codec), SGD), workers)
    assert not step_of(trainer, X).sends_one_message


@pytest.mark.slow
def test_make_step_keeps_two_phases():
    mesh = make_mesh({"data": 2}, devices=jax.devices()[:2])
    init_state, step = make_step(lambda w, x, _: (loss_fn(w, x), {}), METHODS["int8"](None), mesh)
    found = of_codec(step.lower(init_state.abstract(WEIGHTS), X), mesh)
    assert [x.kind for x in found] == ["all-to-all", "all-gather"]


@pytest.mark.slow
def test_a_run_of_local_steps_that_has_begun_keeps_two_phases(tmp_path, monkeypatch):
    def fit(topology, folder, steps):
        trainer, said = trainer_of(METHODS["local"](topology))
        trainer.fit([X], tmp_path / folder, steps, plot=False)
        return np.asarray(trainer.model["kernel"]), said.getvalue()

    with monkeypatch.context() as patch:  # a run of 0.5
        patch.setattr(
            "jdml.trainer.choose.layout.build_step",
            lambda task, plan: build_step(task.replace(rules_version=2), plan),
        )
        fit(None, "old", 1)
    for steps in (3, 4):  # the second start reads a checkpoint of this version
        found, said = fit(None, "old", steps)
        assert "goes on as it has begun: the exchange has two phases" in said
        assert "one message" not in said
    np.testing.assert_array_equal(found, fit("two_phase", "new", 4)[0])
