"""The protocol, in the simulation."""

import collections
import os

import numpy as np
import pytest

from jdml.islands import job as job_module
from jdml.islands import layout
from jdml.islands.records import Beacon
from jdml.islands.rules import dense, sparse
from tests.islands.simulation import SIZE, World


@pytest.fixture(autouse=True)
def several_parts(monkeypatch):
    monkeypatch.setattr(layout, "PART_BYTES", 16)
    monkeypatch.setattr(job_module, "ANCHOR_PART", SIZE)
    monkeypatch.setattr("jdml.islands.archive.ANCHOR_PART", SIZE)


def check(world):
    """Asserts what is promised whatever happens; returns the records."""
    job = world.job()
    records = job.records()
    assert [x.round for x in records] == list(range(1, world.rounds + 1))
    for _, round, digest, how in world.digests:
        assert (digest == records[round - 1].digest) == (how != "mismatch") or round == 0
    final = job.newest()
    assert final.round == world.rounds
    for process in world.processes:
        if process.pace.is_finished:
            np.testing.assert_array_equal(process.x, final.values[0])
    # Each step is in the anchor once, with the weight of its change, or not at all.
    expected, counted = np.zeros(final.values.shape[1]), collections.Counter()
    for change in (x for record in records for x in record.changes):
        assert change.last - change.first + 1 == change.steps == change.tokens / 8
        assert change.round - 1 - change.base <= world.processes[0].island.max_age
        for number in range(change.first, change.last + 1):
            slot = world.slots[change.name, change.life, number]
            expected[slot] += change.weight * change.clip
            counted[slot] += 1
    assert set(counted.values()) == {1}
    if job.rule == dense("none") and all(p.increment == 1 for p in world.processes):
        np.testing.assert_allclose(final.values[0], expected, atol=1e-5)
    return records


def tokens_of(records):
    found = collections.Counter()
    for change in (x for record in records for x in record.changes):
        found[change.name] += change.tokens
    return found


def disturb(world, names):
    rng, name = world.rng, world.rng.choice(names)
    process = [p for p in world.processes if p.island.name == name][-1]
    seconds, fault = rng.choice([1, 8, 15, 60]), rng.randrange(6)
    if fault == 0:
        process.is_alive = False
    elif fault == 1:
        process.frozen_until = world.time + seconds
    elif fault == 2:
        process.cut_until = world.time + seconds
    elif fault == 3:
        for other in world.processes:
            other.cut_until = world.time + seconds
    elif fault == 4:
        for other in world.processes if rng.random() < 0.2 else ():
            other.is_alive = False
    else:
        start_again(world, name)  # also beside an island that runs, or is only frozen


def start_again(world, name):
    try:
        world.start(name, world.rng.choice([0.7, 1.0, 3.0, 13.0]))
    except ValueError as error:
        if "is in use" not in str(error):
            raise


SEEDS = range(*map(int, os.environ.get("SEEDS", "0:20").split(":")))


@pytest.mark.quick(str(SEEDS[0]), str(SEEDS[-1]))
@pytest.mark.parametrize("seed", SEEDS)
def test_no_fault_loses_a_round_or_counts_a_step_twice(seed):
    rule = [dense("none"), dense("none"), dense("int4", 0.7, 0.9), dense("none"), sparse()][
        seed % 5
    ]
    settings = {"min": 1 + seed % 2, "delay": [None, None, 0, None, 4, 2, None][seed % 7]}
    world = World(seed, 24, failing=0.03, stale=0.5, rule=rule, anchor_every=3, **settings)
    names = ["a", "b", "c", "d"][: 2 + seed % 3]
    for name in names:
        start_again(world, name)
    committed = {}
    for _ in range(20):
        world.run(world.rng.expovariate(1 / 5))
        disturb(world, names)
        now = {key: data for key, data in world.objects.items() if key.startswith("rounds/")}
        assert committed.items() <= now.items()
        committed = now
    for name in names:
        start_again(world, name)
    world.finish()
    check(world)


def test_a_slow_island_contributes_all_its_steps_and_holds_nobody_up():
    world = World(every=12, rounds=8)
    fast, slow = world.start("fast"), world.start("slow", 5.0)
    world.finish()
    records = check(world)
    assert all([x.name for x in record.changes] == ["fast", "slow"] for record in records)
    assert tokens_of(records) == {"fast": 8 * 96, "slow": 8 * slow.count}
    assert fast.waited < 7  # for the slow island's last step


def test_an_island_whose_step_is_longer_than_a_round_and_the_grace_contributes():
    world = World(rounds=40, grace=2.0)
    world.start("fast"), world.start("slow", 11.0)
    world.finish()
    assert tokens_of(check(world))["slow"] >= 8 * 12


def test_a_late_change_is_taken_along_unless_it_is_too_old():
    for seconds, is_kept in [(14, True), (60, False)]:
        world = World(rounds=24)
        _, cut = world.start("a"), world.start("cut")
        world.run(9)
        cut.cut_until = world.time + seconds
        world.finish()
        accepted = tokens_of(check(world))["cut"]
        assert (accepted == 8 * cut.count) == is_kept
        assert "cut: round 3 was closed without this island's change" in world.lines


def test_below_the_minimum_islands_wait_and_say_for_whom():
    world = World(min=2)
    a = world.start("a")
    world.run(30)
    assert a.member.waits == "1 more of at least 2 islands: no other has joined"
    b = world.start("b")
    world.run(15)
    b.is_alive = False
    world.run(30)
    rounds, requests = len(world.job().records()), a.member.job.store.requests
    world.run(600)
    assert 0 < rounds == len(world.job().records())
    assert world.job().member("a").note == "waits for 1 more of at least 2 islands: b (silent)"
    assert a.member.job.store.requests - requests < 5 * 600 / a.island.beat
    world.start("b")
    world.finish()
    check(world)


def test_a_name_in_use_is_refused_and_a_frozen_island_loses_its_name():
    world = World(rounds=30)
    first = world.start("a")
    with pytest.raises(ValueError, match="The name a is in use"):
        world.start("a")
    first.frozen_until = world.time + 20
    assert world.start("a").member.life == 2
    world.finish()
    assert "Another island has taken the name a" in str(first.member.error)
    check(world)


@pytest.mark.parametrize("reason", ["damaged", "not finite"])
def test_a_bad_change_is_left_out_and_reported(reason):
    world = World(min=2, nesting=0)
    world.start("a")
    bad = world.start("bad")
    bad.member.job.store.is_local = True
    world.run(4.5)
    if reason == "damaged":
        bad.garble = lambda key, data: data[:-1] if key.startswith("changes/00000002") else data
    else:
        bad.x[-1] = np.inf
    world.finish()
    left_out = [(r.round, x.name, x.reason) for r in check(world) for x in r.left_out]
    assert left_out == [(2, "bad", reason)]
    assert f"a: round 2 left out the change of bad: it is {reason}" in world.lines


def test_a_huge_change_is_scaled_down():
    world = World()
    _, broken = world.start("a"), world.start("broken")
    world.run(9)
    broken.increment = 1e6
    world.finish()
    check(world)
    assert world.job().newest().values.max() < 20


def test_an_island_whose_arithmetic_differs_reloads_the_anchor():
    world = World(anchor_every=100)
    world.start("a")
    job = world.start("odd", min=9).member.job  # so it closes no round
    advance = job.advance

    def wrong(anchor, changes, parts):
        new = advance(anchor, changes, parts)
        return new._replace(digest="other") if new.round == 3 else new

    job.advance = wrong
    world.finish()
    check(world)
    hows = [how for name, _, _, how in world.digests if name == "odd" and how != "replayed"]
    assert hows == ["mismatch", "loaded"]


def test_a_newcomer_gets_past_a_damaged_anchor_and_a_damaged_change():
    world = World(rounds=40, anchor_every=8)
    world.start("a")
    world.run(80)
    for key in world.objects:
        if "/part-" in key:
            world.objects[key] = b"\1" + world.objects[key][1:]
    world.start("new")
    world.finish()
    assert tokens_of(check(world))["new"] > 8 * 60


@pytest.mark.slow
def test_the_store_and_the_requests_are_bounded():
    world = World(rounds=50, every=20, grace=30.0, nesting=0)
    processes = [world.start(name) for name in "ab"]
    world.finish()
    check(world)
    job = world.job()
    assert len(job.numbers("anchors")) == 2
    assert len(job.numbers("changes")) <= 16
    assert max(p.member.job.store.requests for p in processes) < 50 * 90


def test_an_island_commits_nothing_to_a_store_that_was_emptied():
    world = World()
    world.start("a")
    world.run(7)
    world.objects.clear()
    with pytest.raises(ValueError, match="The job that a has joined was removed from memory"):
        world.run(60)
    assert not world.job().records()


def test_an_island_leaves_the_first_anchor_to_the_creator():
    world = World()
    world.start("z")
    archive = world.start("a").member.archive
    anchor = job_module.Anchor(0, np.zeros((1, 2 * SIZE), np.float32), "")
    archive.consider(anchor, None, [])
    assert archive.anchor is anchor
    archive.consider(anchor, None, [Beacon("z", 1, archiving=True)])
    assert archive.anchor is None
