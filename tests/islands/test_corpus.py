"""Islands divide a corpus: its readers and records, and a whole job."""

import concurrent.futures
import json

import jax
import numpy as np
import optax
import pytest
from rich.console import Console

from jdml.aggregate import mean_gradients
from jdml.islands import Island, Job, JobInfo, dense
from jdml.islands.data import ranges
from jdml.islands.data.division import DividedBatches, after_round, weight_multiplier
from jdml.islands.training.run import run_with
from jdml.sharding import make_mesh
from jdml.text import Batches, Corpus, EncodedDocuments, PackedBatches
from jdml.train import make_step
from jdml.train.running.settings import EvalSettings, MonitorSettings, SaveSettings
from tests.support.waiting import wait_until


def windows(number, batch):
    return Batches(Corpus(np.arange(2 * number + 1), 2 * number + 1, "counting"), batch, 2)


def documents(number, batch):
    """A mix of two sources, in which each document repeats a token of its own."""

    def part(first, end):
        lengths = np.random.default_rng(first).integers(4, 30, end - first)
        ids = np.repeat(np.arange(first, end, dtype=np.int32), lengths)
        return EncodedDocuments(ids, ids >= 0, np.r_[0, np.cumsum(lengths)], "counting", None)

    parts = [part(0, number // 4), part(number // 4, number)]
    return PackedBatches(parts, batch, 32, mix=[len(x) for x in parts])


def samples_of(batch):
    segments = batch.get("segment_ids", np.ones_like(batch["inputs"]))
    return batch["inputs"][np.diff(segments, prepend=0) > 0].tolist()


def accepted(kind, number, islands):
    """The samples in the rounds of a job. Each island takes two steps before it has the record.

    An island is ``(batch, steps of a round, first round, last round)``.
    """
    readers = [DividedBatches(kind(number, x[0]), rank) for rank, x in enumerate(islands)]
    readings, found, early = {}, [], [[] for _ in islands]
    for round in range(1, 100):
        reports = []
        for k, (reader, (_, steps, first, last)) in enumerate(zip(readers, islands, strict=True)):
            if first <= round <= last:
                reader.follow(readings, round - 1, is_reset=round == first)
                work = early[k] + [next(reader) for _ in range(steps - len(early[k]))]
                found += [(round + n / steps, samples_of(x)) for n, x in enumerate(work)]
                reports.append(reader.report())
                early[k] = [next(reader) for _ in range(min(2, steps))]
        readings = json.loads(json.dumps(after_round(readings, round, 0, reports)))
        if sum(len(samples) for _, samples in found) >= number:
            break
    return [x for _, samples in sorted(found) for x in samples][:number]


USUAL = (2, 5, 1, 99)
JOBS = {
    "two": [USUAL] * 2,
    "five": [USUAL] * 5,
    "unequal": [(1, 5, 1, 99), (4, 5, 1, 99), (2, 2, 1, 99)],
    "joins": [USUAL, (2, 5, 3, 99), (2, 5, 3, 99)],
    "death": [(2, 5, 1, 3), USUAL, USUAL],
}


@pytest.mark.parametrize(("kind", "per_row"), [(windows, 1), (documents, 2)])
@pytest.mark.parametrize("job", JOBS)
def test_a_joint_epoch_of_forty_steps_reads_nearly_all_once(job, kind, per_row):
    rows = sum(
        batch * steps * (min(last, 8) - first + 1) for batch, steps, first, last in JOBS[job]
    )
    assert len(set(accepted(kind, rows * per_row, JOBS[job]))) >= 0.95 * rows * per_row


def test_many_islands_read_a_tiny_corpus_evenly():
    readers = [DividedBatches(windows(3, 2), rank) for rank in range(8)]
    readings, found = {}, []
    for round in range(1, 11):
        found += [x for reader in readers for _ in range(3) for x in samples_of(next(reader))]
        readings = after_round(readings, round, 0, [reader.report() for reader in readers])
        for reader in readers:
            reader.follow(readings, round, is_reset=False)
    assert np.bincount(found)[::2] == pytest.approx([160] * 3, rel=0.1)  # the first round repeats


@pytest.mark.slow
@pytest.mark.parametrize("kind", [windows, documents])
def test_an_island_alone_reads_as_without_a_store(kind):
    plain, reader, readings = kind(70, 4), DividedBatches(kind(70, 4), 0), {}
    for round in range(1, 11):
        for _ in range(5):
            np.testing.assert_equal(next(reader), next(plain))
        readings = after_round(readings, round, 0, [reader.report()])
        if round == 4:  # a restart
            position, reader = reader.state(), DividedBatches(kind(70, 4), 0)
            reader.restore(position)
        reader.follow(readings, round, is_reset=round == 4)
    assert readings[reader.order.name]["read"][0][1] > 140  # no gap stays between the epochs


def test_ranges_behave_as_sets():
    def listed(some):
        return [n for start, stop in some for n in range(start, stop)]

    for a, b in np.random.default_rng(0).random((20, 2, 30)) < 0.6:
        a, b = (ranges.union([n, n + 1] for n in np.flatnonzero(x).tolist()) for x in (a, b))
        assert listed(ranges.without(a[::-1], b)) == [
            n for n in listed(a[::-1]) if n not in listed(b)
        ]
        assert [listed(x) for x in ranges.split(a, 7)] == [listed(a)[:7], listed(a)[7:]]
        assert len(few := ranges.coarsened(a, 3)) == 3
        assert not ranges.without(a, few)


def test_data_that_is_read_often_counts_less():
    readers = [
        DividedBatches(windows(number, 2), 0, given)
        for number, given in [(50, False), (10, False), (11, True)]
    ]
    for reader in readers:
        next(reader)
    reports = [reader.report() for reader in readers]
    readings = after_round({}, 1, 0, reports)
    # In 100 steps the job reads 200 samples of each corpus.
    assert [weight_multiplier(readings, x, 1, 100) for x in reports] == [1, 4 / 20, 1]


@pytest.mark.slow
def test_islands_in_lockstep_work_off_one_epoch_reproducibly(tmp_path):
    def loss_fn(params, batch, key):
        return params[batch["inputs"][:, 0] // 2].sum(), {}

    def train(place, name, batch):
        mesh = make_mesh({"data": 1}, devices=jax.devices()[:1])
        made = make_step(loss_fn, optax.chain(mean_gradients("data"), optax.sgd(1.0)), mesh)
        island = Island(place / "store", name, 4, 3, rule=dense("none"), delay=1, grace=200.0)
        run = run_with(
            *(made, np.zeros(144, np.float32), windows(144, batch), place / name, 72),
            island=island,
            saving=SaveSettings(every=0),
            evaluation=EvalSettings(),
            monitoring=MonitorSettings(console=Console(quiet=True)),
            info=JobInfo(pooled={"fewest": 1}),
        )
        return np.asarray(run.params)

    def job(place, names):
        with concurrent.futures.ThreadPoolExecutor() as pool:
            runs = []
            for number, name in enumerate(names, 1):  # they join in this order
                runs.append(pool.submit(train, place, name, 2))
                wait_until(
                    lambda n=number: runs[-1].done() or len(list(place.glob("store/lives/*"))) == n
                )
        return runs[0].result()

    first = job(tmp_path / "first", "abc")
    # Three islands take 24 steps each; each sample moves its own weight, by a third in the mean.
    assert len(Job.open(tmp_path / "first/store").records()) == 6
    np.testing.assert_allclose(first, -1 / 3, rtol=1e-6)  # f32 sums of a few terms
    np.testing.assert_array_equal(job(tmp_path / "second", "cab"), first)
    assert (tmp_path / f"second/store/seats/{windows(144, 2).order().name}/0").read_text() == "a"
