"""``fit`` on a finished run returns its weights only to a script that has trained them."""

import functools

import grain
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jdml
from jdml.aggregate import mean_gradients

pytestmark = pytest.mark.slow

X = np.ones((8, 1), np.float32)
OPTIMIZERS = {
    "constant": optax.sgd,
    "schedule": lambda rate: optax.adam(optax.cosine_decay_schedule(rate, 5)),
    "injected": lambda rate: optax.inject_hyperparams(optax.sgd)(rate),
    "masked": lambda rate: optax.adamw(0.1, weight_decay=rate, mask={"w": True}),
    "workers": lambda rate: optax.chain(mean_gradients("data"), optax.sgd(rate)),
}


def make(optimizer, target=1.0, has_metric=False, initial=0.0, **options):
    targets = np.full((5000, 1, 1), target, np.float32)

    def loss_fn(params, x):
        errors = x * params["w"] - targets
        metrics = {"error": jnp.mean(jnp.abs(errors))} if has_metric else {}
        return jnp.mean(errors**2), metrics

    params = {"w": np.full(1, initial, np.float32)}
    return jdml.Trainer(params, loss_fn, optimizer, X, mesh={"data": 2}, **options)


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_another_optimizer_is_refused(tmp_path, name):
    first = make(OPTIMIZERS[name](0.25)).fit([X], tmp_path, 2, plot=False)
    again = make(OPTIMIZERS[name](0.25), has_metric=True).fit([X], tmp_path, 2, plot=False)
    assert again.params["w"] == first.params["w"]
    changed = make(OPTIMIZERS[name](0.5))
    with pytest.raises(ValueError, match=r"finished at step 2, .* changes its optimizer\."):
        changed.fit([X], tmp_path, 2, plot=False)
    assert (changed.step_number, changed.model["w"]) == (0, 0)


def test_another_loss_is_refused_after_an_early_stop(tmp_path):
    options = {"validation": X, "eval_every": 1, "stop_when": lambda rows: True, "plot": False}
    for _ in range(2):
        assert make(optax.sgd(0.25)).fit([X], tmp_path, 9, **options).step == 1
    with pytest.raises(ValueError, match=r"finished at step 1, .* changes its loss\."):
        make(optax.sgd(0.25), target=2.0).fit([X], tmp_path, 9, **options)


@pytest.mark.parametrize(
    ("change", "name"),
    [({"key": 1}, "random key"), ({"initial": 0.5}, "initial weights"), ({"target": 2.0}, "loss")],
)
def test_another_start_is_refused_even_with_may_change(tmp_path, change, name):
    options = {"config": {"a": 1}, "may_change": ["a"], "plot": False}
    first = make(optax.sgd(0.1)).fit([X], tmp_path, 2, **options)
    changed = make(optax.sgd(0.1), **change)
    with pytest.raises(ValueError, match=rf"changes its {name}\."):
        changed.fit([X], tmp_path, 2, **options)
    assert changed.step_number == 0
    returned = changed.fit([X], tmp_path, 2, if_finished="return", **options)
    assert returned.params["w"] == first.params["w"]
    for _ in range(2):  # With more steps it resumes, and is then the run's script.
        assert make(optax.sgd(0.1), **change).fit([X], tmp_path, 3, **options).step == 3


def test_a_trained_model_is_compared_as_the_start_of_the_next_run(tmp_path):
    def train_twice(first_folder, rate):
        trainer = make(optax.sgd(0.1))
        trainer.fit([rate * X], tmp_path / first_folder, 1, plot=False)
        return trainer.fit([X], tmp_path / "second", 1, plot=False).params["w"]

    trained = train_twice("first", 1)
    assert train_twice("first", 1) == trained
    assert make(optax.sgd(0.1), initial=trained[0]).fit([X], tmp_path / "second", 1).step == 1
    with pytest.raises(ValueError, match="changes its initial weights"):
        train_twice("other", 2)


class Shuffling:
    def __init__(self, data, seed):
        self.data, self.rng = data, np.random.default_rng(seed)

    def __iter__(self):
        return iter(self.rng.permutation(self.data).reshape(-1, 8, 1))


def sample(data, rng=np.random):
    while True:
        yield rng.choice(data, (8, 1))


SOURCES = {
    "list": lambda data: [*data.reshape(-1, 8, 1)],
    "function": lambda data: lambda step: np.random.default_rng(step).choice(data, (8, 1)),
    "random function": lambda data: lambda _: np.random.choice(data, (8, 1)),  # noqa: NPY002
    "seeded generator": lambda data: sample(data, np.random.default_rng(0)),
    "unseeded generator": lambda data: sample(data, np.random.default_rng()),
    "global generator": sample,
    "seeded loader": lambda data: Shuffling(data, 0),
    "unseeded loader": lambda data: Shuffling(data, None),
    "Grain": lambda data: grain.MapDataset.source(data[:, None]).shuffle(0).repeat().batch(8),
}
DATA = np.linspace(0, 1, 16, dtype=np.float32)


@pytest.mark.parametrize("stops_early", [False, True])
@pytest.mark.parametrize("source", SOURCES)
def test_other_data_is_told_from_another_draw(tmp_path, source, stops_early):
    options = {"num_steps": 5}
    if stops_early:
        options = {"num_steps": 9, "validation": 0 * X, "eval_every": 2, "patience": 1}

    def fit(data):
        return make(optax.sgd(0.1)).fit(SOURCES[source](data), tmp_path, plot=False, **options)

    assert fit(DATA).params["w"] == fit(DATA).params["w"]
    with pytest.raises(ValueError, match=r"changes its data \("):
        fit(DATA + 1)


def test_batches_that_nothing_can_repeat_prove_no_change(tmp_path):
    def generate():
        rng = np.random.default_rng()
        while True:
            yield rng.random((8, 1), np.float32)

    for _ in range(2):
        make(optax.sgd(0.1)).fit(generate(), tmp_path / "generator", 2, plot=False)
        result = make(optax.sgd(0.1)).fit(lambda _: next(generate()), tmp_path / "function", 2)
    assert len(result.rows) == 2


@pytest.mark.parametrize("wrap", [lambda x: [x], lambda x: lambda _: x], ids=["list", "function"])
def test_only_other_devices_excuse_another_batch_size(tmp_path, monkeypatch, wrap):
    make(optax.sgd(0.1)).fit(wrap(X), tmp_path, 1, plot=False)
    with pytest.raises(ValueError, match="changes its data"):
        make(optax.sgd(0.1)).fit(wrap(X[:4]), tmp_path, 1, plot=False)
    monkeypatch.setattr("jax.device_count", lambda *_: 4)
    assert make(optax.sgd(0.1)).fit(wrap(X[:4]), tmp_path, 1, plot=False).finished


def test_a_list_is_compared_by_all_its_examples_in_any_order(tmp_path):
    def fit(data, epochs):
        batches = [*data.reshape(-1, 4, 1)]
        return make(optax.sgd(0.1)).fit(batches, tmp_path, epochs=epochs, plot=False)

    fit(DATA, 0.5)
    assert fit(DATA[::-1], 1).step == 2 + 4  # The new order begins its epoch again.
    assert fit(DATA, 1).step == 6
    with pytest.raises(ValueError, match="changes its data"):
        fit(np.where(DATA[6] == DATA, 2, DATA)[::-1], 1)


def test_another_seed_or_decay_is_refused(tmp_path):
    def fit(seed, ema):
        batches = sample(DATA, np.random.default_rng(seed))
        make(optax.sgd(0.1), ema=ema).fit(batches, tmp_path, 2, plot=False)

    fit(0, 0.9)
    with pytest.raises(ValueError, match="changes its ema and data"):
        fit(1, 0.5)


def test_other_validation_data_does_not_replace_the_best_model(tmp_path):
    options = {"best": "val_loss", "eval_every": 1, "plot": False}
    for validation in 5 * X, X, 5 * X:  # The first step fits 5 * X best, and the last one X.
        assert (
            make(optax.sgd(0.1)).fit([X], tmp_path, 3, validation=validation, **options).step == 1
        )


def test_runs_may_share_a_generator_or_read_their_model(tmp_path):
    for _ in range(2):
        batches = sample(DATA, np.random.default_rng(0))
        for name in "first", "second":
            assert make(optax.sgd(0.1)).fit(batches, tmp_path / name, 2, plot=False).step == 2
        trainer = make(optax.sgd(0.1))
        rollout = functools.partial(lambda trainer, _: X + np.asarray(trainer.model["w"]), trainer)
        assert trainer.fit(rollout, tmp_path / "rollouts", 2, plot=False).step == 2


def test_a_script_of_two_phases_can_run_again(tmp_path):
    for _ in range(2):
        make(optax.sgd(0.25)).fit([X], tmp_path, 1, plot=False)
        assert make(optax.sgd(0.1)).fit([2 * X], tmp_path, 2, plot=False).step == 2


def test_an_epoch_that_begins_again_lengthens_the_run(tmp_path):
    class Noise:
        def __len__(self):
            return 4

        def __iter__(self):
            return iter(np.random.default_rng().random((4, 8, 1), np.float32))

    make(optax.sgd(0.1)).fit(Noise(), tmp_path, epochs=0.5, plot=False)
    result = make(optax.sgd(0.1)).fit(Noise(), tmp_path, epochs=1, plot=False)
    assert [row["epoch"] for row in result.rows] == [0.25, 0.5, 0.25, 0.5, 0.75, 1]
