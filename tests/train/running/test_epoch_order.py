"""A resume within an epoch trains on each example once, or begins the epoch again and says so."""

import io
import itertools
import os
import random
import sys

import datasets
import jax
import numpy as np
import optax
import pytest
from rich.console import Console

from jdml.sharding import make_mesh
from jdml.train import make_step, run

pytestmark = pytest.mark.slow

SIZE, LENGTH = 22, 6  # examples, and batches of at most 4
RESTART = "begins its epoch again"


@pytest.fixture(scope="module")
def train():
    """Returns a function that starts or resumes a run, and returns all the examples so far."""

    def loss_fn(w, batch, key):
        return w * batch["noise"].mean(), {"examples": batch["index"]}

    made = make_step(
        loss_fn, optax.sgd(0.1), make_mesh({"data": 1}, devices=jax.devices()[:1]), workers=None
    )

    def train(batches, folder, num_steps, **options):
        options["console"] = Console(file=(output := io.StringIO()), width=500)
        rows = run(made, np.float32(0), batches, folder, num_steps, **options).rows
        train.output = output.getvalue()
        return [int(index) for row in rows for index in row["examples"]]

    return train


def in_batches(order, rng=None):
    for index in np.split(np.asarray(order), range(4, len(order), 4)):
        yield {"index": index, "noise": 0.0 * index if rng is None else rng.random(len(index))}


def assert_whole_epochs(examples, num_epochs):
    for epoch in np.reshape(examples, (num_epochs, SIZE)):
        assert sorted(epoch) == [*range(SIZE)]


class Shuffling:
    """Draws a new order in each ``iter()``."""

    def __init__(self, seed):
        self.rng = np.random.default_rng(seed)

    def __iter__(self):
        return in_batches(self.rng.permutation(SIZE))


class GloballyShuffling:
    """Draws each order from a global generator, which no script has seeded."""

    def __init__(self, shuffle):
        self.shuffle = shuffle

    def __len__(self):
        return LENGTH

    def __iter__(self):
        self.shuffle(order := [*range(SIZE)])
        yield from in_batches(order)


class Unrepeatable(GloballyShuffling):
    def __init__(self):
        super().__init__(random.SystemRandom().shuffle)


def make_stream(seed=0, rng=None):
    stream = datasets.Dataset.from_dict({"index": range(SIZE)}).to_iterable_dataset()
    stream = stream.shuffle(seed=seed).map(
        lambda _: {"noise": 0.0 if rng is None else rng.random()}
    )
    return stream.batch(4)


class Unstorable(Shuffling):
    def state_dict(self):
        return {"rng": self.rng}

    def load_state_dict(self, state):
        raise NotImplementedError


SOURCES = {
    "stream": lambda _: make_stream(),
    "augmented stream": lambda start: make_stream(rng=np.random.default_rng(start)),
    "seeded": lambda _: Shuffling(0),
    "NumPy": lambda _: GloballyShuffling(np.random.shuffle),
    "Python": lambda _: GloballyShuffling(random.shuffle),
    "unstorable": lambda _: Unstorable(0),
    "generator": lambda _: (x for _ in range(2) for x in in_batches(range(SIZE))),
}


@pytest.mark.parametrize("source", SOURCES)
def test_each_epoch_has_each_example_once(train, tmp_path, source):
    for num_steps in 1, 5, 6, 8, 12:
        examples = train(SOURCES[source](num_steps), tmp_path, num_steps)
    assert_whole_epochs(examples, 2)
    assert train(SOURCES[source](0), tmp_path, 12) == examples  # The run is finished.


@pytest.mark.parametrize("make", [lambda _: Unrepeatable(), make_stream], ids=["class", "stream"])
def test_an_epoch_with_another_shuffle_begins_again(train, tmp_path, make):
    train(make(0), tmp_path, LENGTH)
    assert_whole_epochs(train(make(1), tmp_path, 2 * LENGTH), 2)
    assert (RESTART in train.output) == (make is make_stream)  # Only a length shows the end.
    before = train(make(2), tmp_path, 2 * LENGTH + 1)
    assert_whole_epochs(train(make(3), tmp_path, 3 * LENGTH + 1)[len(before) :], 1)
    assert RESTART in train.output


@pytest.mark.parametrize("wrap", [lambda x: x, itertools.chain], ids=["generator", "chain"])
def test_the_same_iterator_goes_on_and_a_new_one_is_skipped(train, tmp_path, wrap):
    batches = wrap(in_batches(range(SIZE)))
    for num_steps in 1, 3:
        train(batches, tmp_path, num_steps)
    batches = wrap(in_batches(range(SIZE)))
    for num_steps in 4, 6:
        examples = train(batches, tmp_path, num_steps)
    assert examples == [*range(SIZE)]
    with pytest.raises(ValueError, match="unless restart_data=True"):
        train(wrap(in_batches(range(SIZE))), tmp_path, 7)


@pytest.mark.parametrize("restart_data", [None, True])
def test_random_batches_resume_again_and_again(train, tmp_path, restart_data):
    for start in 0, 100:
        with pytest.raises(ValueError, match="batches have ended"):
            train(in_batches(range(start, start + 4)), tmp_path, 4, restart_data=restart_data)
    examples = train(in_batches(range(200, 208)), tmp_path, 4, restart_data=restart_data)
    assert examples == [*range(4), *range(100, 104), *range(200, 208)]


def test_an_endless_source_is_neither_reread_nor_given_its_old_random_numbers(train, tmp_path):
    class Endless:
        num_read = 0

        def __iter__(self):
            while True:
                self.num_read += 1
                yield from in_batches(np.random.randint(2**20, size=4))  # noqa: NPY002

    for wrap in iter, lambda source: source:
        folder = tmp_path / wrap.__name__
        before = train(wrap(Endless()), folder, 20)
        examples = train(wrap(source := Endless()), folder, 21)
        assert source.num_read <= 2
        assert examples[80:] != before[:4]


def test_an_augmenting_generator_continues_if_its_order_is_declared(train, tmp_path):
    for num_steps in 2, LENGTH:
        batches = in_batches(range(SIZE), np.random.default_rng(num_steps))
        examples = train(batches, tmp_path, num_steps, restart_data=False)
    assert examples == [*range(SIZE)]


def test_an_equal_first_batch_does_not_hide_another_order(train, tmp_path):
    class InOrder:
        def __init__(self, order):
            self.order = order

        def __iter__(self):
            return in_batches(self.order)

    other = [*range(4), *range(11, 3, -1)]
    for name, wrap in ("loader", InOrder), ("generator", in_batches):
        train(wrap(range(12)), tmp_path / name, 2)
    assert train(InOrder(other), tmp_path / "loader", 5) == [*range(8), *other]
    assert RESTART in train.output
    train(in_batches(other), tmp_path / "generator", 3)
    assert "cannot go back" in train.output


def test_augmentation_after_the_first_batch_keeps_the_order(train, tmp_path):
    train(in_batches(range(12)), tmp_path, 2)
    augmented = in_batches(range(4, 12), np.random.default_rng(0))
    assert train(itertools.chain(in_batches(range(4)), augmented), tmp_path, 3) == [*range(12)]


class Rows:
    """A dataset whose augmentation has no seed."""

    def __init__(self, start=0):
        self.start = start

    def __len__(self):
        return SIZE

    def __getitem__(self, index):
        return {"index": self.start + index, "noise": float(int.from_bytes(os.urandom(3)))}


def make_loader(seed, rows=None, has_generator=False, batch_size=4, **options):
    """Returns a loader as in a new process, whose random state is ``seed``."""
    torch = pytest.importorskip("torch")
    torch.manual_seed(seed)
    generator = torch.Generator().manual_seed(seed) if has_generator else None
    return torch.utils.data.DataLoader(
        rows or Rows(), batch_size, shuffle=True, generator=generator, **options
    )


@pytest.mark.peers
@pytest.mark.filterwarnings("ignore:.*(fork|worker processes)")
@pytest.mark.skipif(sys.platform != "linux", reason="the workers are forked")
@pytest.mark.parametrize(
    "options",
    [
        {},
        {"has_generator": True},
        {"num_workers": 1},
        {"num_workers": 1, "persistent_workers": True},
    ],
    ids=["plain", "generator", "workers", "persistent"],
)
def test_pytorch_s_shuffle_resumes_as_if_it_had_not_stopped(train, tmp_path, options):
    loader = make_loader(2, **options)
    expected = [index for _ in range(2) for batch in loader for index in batch["index"].tolist()]
    for num_steps in 2, 3, 6, 8, 12:
        examples = train(make_loader(num_steps, **options), tmp_path, num_steps)
    assert examples == expected


@pytest.mark.peers
def test_pytorch_s_shuffle_resumes_in_a_generator_and_with_another_batch_size(train, tmp_path):
    rows = [{"index": index, "noise": 0.0} for index in range(SIZE)]
    for num_steps in 2, LENGTH:
        batches = (batch for batch in make_loader(num_steps, rows))
        examples = train(batches, tmp_path / "generator", num_steps)
    assert_whole_epochs(examples, 1)
    train(make_loader(0), tmp_path / "resized", 3)
    assert_whole_epochs(train(make_loader(1, batch_size=8), tmp_path / "resized", 5), 1)


@pytest.mark.peers
def test_another_dataset_of_pytorch_s_loader_is_told_from_another_shuffle(train, tmp_path):
    before = train(make_loader(0), tmp_path, 2)
    assert train(make_loader(1), tmp_path, 2) == before
    with pytest.raises(ValueError, match="changes its data"):
        train(make_loader(1, Rows(100)), tmp_path, 2)
    examples = train(make_loader(1, Rows(100)), tmp_path, 2 + LENGTH)
    assert sorted(examples[8:]) == [*range(100, 100 + SIZE)]
