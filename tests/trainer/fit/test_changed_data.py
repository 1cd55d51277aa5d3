"""Runs that resume with another batch size or dataset, and batches whose size varies."""

import datasets
import grain
import numpy as np
import optax
import pytest

import jdml
from jdml.train.running.settings import HookResult

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("without_pictures")]

DATA = np.arange(22, dtype=np.float32)


def loss_fn(w, x):
    return ((w - x) ** 2).mean(), {"examples": x}


@pytest.fixture(scope="module")
def trainer():
    return jdml.Trainer(np.float32(0), loss_fn, optax.adam(0.1), DATA[:8], mesh={"data": 1})


def examples(result):
    return [x for row in result.rows for x in row["examples"]]


def stop_at(step):
    return lambda state, number, *_: HookResult(state, number, stop=number == step)


def as_list(data, size):
    return np.split(data, range(size, len(data), size))


class Loader:
    """Like PyTorch's: it has a length, but no state."""

    def __init__(self, data, size):
        self.batches = as_list(data, size)

    def __len__(self):
        return len(self.batches)

    def __iter__(self):
        return iter(self.batches)


class Stateful(Loader):
    """Its state counts batches."""

    given = 0

    def __iter__(self):
        while self.given < len(self):
            self.given += 1
            yield self.batches[self.given - 1]
        self.given = 0

    def state_dict(self):
        return {"given": self.given}

    def load_state_dict(self, state):
        self.given = state["given"]


def of_grain(data, size):
    return grain.MapDataset.source(data).batch(size)


SOURCES = [as_list, Loader, Stateful, of_grain]


@pytest.mark.parametrize("source", SOURCES)
def test_each_epoch_has_each_example_once_whatever_the_batch_sizes(trainer, tmp_path, source):
    options = {"epochs": 4, "on_evaluation": lambda _: {"seen": 1}}
    # The stops are inside a batch of the next size, at a border, and at the end of an epoch.
    for size, stop in (4, 7), (8, 9), (2, 12), (8, 13), (8, None), (8, None):
        result = trainer.fit(source(DATA, size), tmp_path, between=stop_at(stop), **options)
    assert result.finished
    assert examples(result) == [*DATA] * 4
    evaluated = [(row["epoch"], row["examples"][-1]) for row in result.rows if "val_seen" in row]
    assert evaluated == [(epoch, DATA[-1]) for epoch in (1, 3, 4)]  # the hook ends the second


def test_a_stream_whose_state_counts_batches_continues_after_its_examples(tmp_path):
    def of_column(w, batch):
        return loss_fn(w, batch["x"])

    trainer = jdml.Trainer(np.float32(0), of_column, optax.sgd(0.1), {"x": DATA[:4]}, mesh={})
    for size, num_steps in (4, 2), (8, 3), (2, 4), (2, 5):
        stream = datasets.Dataset.from_dict({"x": DATA}).to_iterable_dataset().batch(size)
        result = trainer.fit(stream, tmp_path, num_steps)
    assert examples(result) == [*range(20)]


def test_an_endless_source_continues_after_its_examples(trainer, tmp_path):
    for size, num_steps in (4, 3), (8, 4), (2, 5):
        batches = iter(grain.MapDataset.source(DATA).repeat().batch(size))
        result = trainer.fit(batches, tmp_path, num_steps)
    assert examples(result) == [*range(18)]


def test_the_advice_to_reshuffle_fits_the_grain_source(trainer, tmp_path, capsys):
    sampler = grain.samplers.IndexSampler(8, grain.sharding.NoSharding(), num_epochs=1)
    operations = [grain.transforms.Batch(8)]
    loader = grain.DataLoader(data_source=DATA, sampler=sampler, operations=operations)
    for source, advice in (loader, "IndexSampler"), (of_grain(DATA[:8], 8), "repeat()"):
        trainer.fit(source, tmp_path / type(source).__name__, epochs=2, steps_per_epoch=1)
        assert advice in capsys.readouterr().out


@pytest.mark.parametrize("source", SOURCES)
def test_a_new_dataset_starts_at_its_first_batch_and_a_longer_one_continues(
    trainer, tmp_path, source, capsys
):
    for data, stop in (DATA, 8), (100 + DATA[:8], 9), (100 + DATA, 10):
        result = trainer.fit(source(data, 4), tmp_path, epochs=9, between=stop_at(stop))
    assert examples(result) == [*DATA, *range(8), *range(100, 108)]
    assert capsys.readouterr().out.count("has changed") == 2


@pytest.mark.parametrize(
    ("source", "restart_data", "first", "line"),
    [
        (as_list, None, 100, "so the data starts at its first batch"),
        (as_list, False, 104, "continues after 4 examples"),
        (Loader, False, 104, "a new shuffle), and continues after 4 examples of epoch 1"),
        (of_grain, True, 100, "starts at its first batch"),
        (Stateful, None, 104, "If it is a new dataset, pass restart_data=True"),
        (Stateful, True, 100, "starts at its first batch"),
    ],
)
def test_other_examples_of_the_same_number_get_a_line(
    trainer, tmp_path, capsys, source, restart_data, first, line
):
    trainer.fit(source(DATA, 4), tmp_path, 1)
    result = trainer.fit(source(100 + DATA, 4), tmp_path, 2, restart_data=restart_data)
    assert examples(result)[4] == first
    assert line in capsys.readouterr().out


@pytest.mark.parametrize("source", [Loader, of_grain])
def test_other_examples_within_an_epoch_begin_it_again(trainer, tmp_path, source):
    trainer.fit(source(DATA, 4), tmp_path, 1)
    assert examples(trainer.fit(source(100 + DATA, 4), tmp_path, 2))[4] == 100 + DATA[0]


def test_restart_data_acts_once_and_keeps_the_optimizer(trainer, tmp_path):
    w, adam = np.asarray(trainer.model), optax.adam(0.1)
    trainer.fit(as_list(DATA, 4), tmp_path, 2)
    for stop in 3, None:
        options = {"restart_data": True, "between": stop_at(stop)}
        trainer.fit(lambda step: DATA[:4] - 5 * step, tmp_path, 5, **options)
    state = adam.init(w)
    for x in [*as_list(DATA, 4)[:2], *(DATA[:4] - 5 * step for step in range(3))]:
        update, state = adam.update(2 * (w - x).mean(), state)
        w = w + update
    np.testing.assert_allclose(trainer.model, w, rtol=1e-5)  # float32


@pytest.mark.parametrize(
    "shapes", [[(8, 2), (7, 2), (3, 5), (8, 2), (7, 2)], [(8,), (7,), (8,), (6,), (7,)]]
)
def test_batches_of_a_token_budget_give_the_plain_loops_result(tmp_path, shapes):
    batches = [np.random.default_rng(n).random(shape, "f") for n, shape in enumerate(shapes)]
    trainer = jdml.Trainer(np.float32(0), loss_fn, optax.sgd(0.1), batches[0], mesh={"data": 4})
    for num_steps in 1, 2, 5:
        trainer.fit(batches, tmp_path, num_steps)
    w = 0
    for x in batches:
        w -= 0.2 * (w - x.mean())
    np.testing.assert_allclose(trainer.model, w, rtol=1e-5)  # float32
