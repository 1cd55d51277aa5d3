"""The protocol, in the simulation."""

import collections
import contextlib
import dataclasses
import itertools
import os
import statistics
import types

import numpy as np
import pytest

from jdml.islands.encoding.rules import auto, dense, sparse
from jdml.islands.inspection.verify import verify
from jdml.islands.island import Island
from jdml.islands.job import Job
from jdml.islands.job.records import PartOfChange, PseudoGradient
from jdml.islands.protocol.joining import check_length, check_name, claim_name, lost_steps
from jdml.islands.protocol.policy import merge_weights, share_to_carry
from tests.islands.simulation import SIZE, World


@pytest.fixture
def new_world():
    with contextlib.ExitStack() as stack:
        yield lambda *args, **settings: stack.enter_context(World(*args, **settings))


def check(world, is_damaged=False):
    """Asserts what is promised whatever happens; returns the records."""
    job = world.job()
    records = job.records()
    assert [x.round for x in records] == list(range(1, len(records) + 1))
    assert records[-1].step == world.steps
    for _, round, digest, how in world.digests:
        assert round == 0 or (digest == records[round - 1].digest) == (how != "mismatch")
    final = job.newest()
    assert final.round == len(records)
    for process in world.processes:
        if process.scheduler.is_finished:
            np.testing.assert_array_equal(process.x, final.values[0][:])
    # Each step is in each part once, with the weight of its change, or not at all.
    expected, counted, reported = np.zeros(job.layout.size), collections.Counter(), set()
    for change in changes_of(records):
        assert change.steps in (0, change.last - change.first + 1)
        assert change.tokens == 8 * change.steps
        for number in range(change.first, change.first + change.steps):
            assert (change.name, change.life, number) not in reported
            reported.add((change.name, change.life, number))
        for part, first, _ in change.parts:
            for number in range(first, change.last + 1):
                slot = world.slots[change.name, change.life, number]
                expected[part * SIZE + slot % SIZE] += change.weight * change.clip
                counted[part, slot] += 1
    assert set(counted.values()) == {1}
    assert records[-1].parts == job.parts
    if not is_damaged:
        assert verify(job).problems == []
        # The job's length is work done, whoever has done it.
        assert len(reported) >= world.steps
        if all(x.parts == job.parts for x in records):
            assert sum(x.weight * x.steps for x in changes_of(records)) >= 0.999 * world.steps
        if job.rule == dense("none") and all(p.increment == 1 for p in world.processes):
            np.testing.assert_allclose(final.values[0], expected, atol=1e-5)
    return records


def changes_of(records):
    return [x for record in records for x in record.changes]


def steps_of(records):
    found = collections.Counter()
    for change in changes_of(records):
        found[change.name] += change.steps
    return found


def disturb(world, names):
    rng, name = world.rng, world.rng.choice(names)
    if rng.random() < 0.3:  # a merger, in the middle of its work
        merging = lambda p: p.is_alive and getattr(p.member.rounds._merge, "record", None)  # noqa: E731
        if world.run(5, lambda: any(map(merging, world.processes))):
            name = next(filter(merging, world.processes)).island.name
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
            other.cut_until = world.time + seconds / 4
    elif fault == 4:
        for other in world.processes if rng.random() < 0.2 else ():
            other.is_alive = False
    else:
        start_again(world, name)  # also beside an island that runs, or is only frozen


def start_again(world, name):
    links = [0.05, 0.5] if world.parts == 5 else [4.0, 4.0, 7.0]
    try:
        world.start(name, world.rng.choice([0.7, 1.0, 1.0, 3.0, 13.0]), world.rng.choice(links))
    except ValueError as error:
        if "is in use" not in str(error):
            raise


SEEDS = range(*map(int, os.environ.get("SEEDS", "0:9").split(":")))


@pytest.mark.quick(str(SEEDS[0]), str(SEEDS[-1]))
@pytest.mark.parametrize("seed", SEEDS)
def test_no_fault_loses_a_round_or_counts_a_step_twice(seed, new_world):
    rule = [dense("none"), dense("none"), auto(), dense("none"), sparse()][seed % 5]
    timing = [
        {},
        {"every": "auto"},
        {"delay": 0},
        {},
        {"delay": 4},
        {"every": "auto"},
        {"delay": 2},
    ]
    settings = {"min": 1 + seed % 2, "rule": rule, "anchor_every": 3} | timing[seed % 7]
    world = new_world(seed, 96, failing=0.02, stale=0.3, **settings)
    run_with_faults(world, "abcdefg"[: [7, 2, 5][seed % 3]])


@pytest.mark.quick(str(SEEDS[0]))
@pytest.mark.parametrize("seed", SEEDS[: len(SEEDS) // 2])
def test_no_fault_counts_a_step_twice_in_a_fragment(seed, new_world):
    rule = [dense("none"), auto(), dense("none"), dense("none"), sparse()][seed % 5]
    settings = {"min": 1 + seed % 2, "rule": rule, "anchor_every": 2, "every": "auto"}
    world = new_world(seed, 160, failing=0.02, stale=0.3, parts=12, **settings)
    records = run_with_faults(world, "abcde"[: [3, 5, 2][seed % 3]])
    assert any(len(x.parts) < world.parts for x in records)


def run_with_faults(world, names):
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
    return check(world)


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["killed", "frozen"])
def test_another_island_takes_over_the_parts_of_a_merger(fault, new_world):
    world = new_world(steps=24)
    victim, *others = [world.start(name) for name in "abcde"]
    world.run(60, lambda: "rounds/00000002.json" in world.objects)
    victim.is_alive, victim.frozen_until = fault != "killed", world.time + 9
    assert world.run(3, lambda: all(x.member.rounds.round == 2 for x in others))
    world.finish()
    assert check(world)[1].mergers == tuple("abcde")
    assert max(x.waited for x in others) < 3


def test_a_merger_leaves_out_a_damaged_part_and_all_get_the_same_bits(new_world):
    world = new_world(steps=16, keep_all=True)
    bad, *_ = [world.start(name) for name in "abcd"]
    bad.store.is_local = True
    bad.garble = lambda key, data: data[:-1] if key == "changes/00000002/a.1/part-00000" else data
    world.finish()
    check(world, is_damaged=True)
    assert "d: round 2 left out a damaged part of a's change" in world.lines
    assert "a.1/part-00000 is damaged" in verify(world.job()).problems[0]


@pytest.mark.slow
@pytest.mark.parametrize("count", [4, 32])
def test_bytes_and_requests_do_not_grow_with_the_islands(count, new_world):
    """Rounds of a minute; the first, in which everybody finds the others, is left out."""
    world = new_world(steps=36, every=6, grace=30.0, rule=auto(), parts=8)
    processes = [world.start(f"i{k}", 10.0, 5.0) for k in range(count)]
    world.run(200, lambda: all(x.scheduler.round for x in processes))
    for x in processes:
        x.store.counts.clear()
        x.store.requests = 0
    world.finish()
    records = check(world)
    assert [len(x.changes) for x in records] == [count] * 6
    total = sum((x.store.counts for x in processes), collections.Counter())
    requests = sum(x.store.requests for x in processes) - total["transfers"]
    found = [n / count / 5 for n in (total["down"], total["up"], requests)]
    assert np.less(found, [3.5, 2, 30]).all(), found


@pytest.mark.slow
def test_a_newcomer_replays_one_merged_change_a_round(new_world):
    world = new_world(steps=24, anchor_every=100)
    for name in "abcdef":
        world.start(name)
    world.finish()
    late = world.start("late")
    world.finish()
    assert late.store.counts["transfers"] == 6 * world.parts


@pytest.mark.slow
@pytest.mark.parametrize("every", [12, "auto"])
@pytest.mark.parametrize(("step", "link"), [(5, 0.05), (40, 0.05), (1, 10)])
def test_a_slow_partner_contributes_and_holds_nobody_up(every, step, link, new_world):
    world = new_world(every=every, steps=300)
    fast, slow = world.start("fast"), world.start("slow", step, link)
    world.finish()
    assert steps_of(check(world))["slow"] >= 0.7 * slow.scheduler.count
    assert fast.scheduler.accepted >= 0.9 * world.steps
    assert fast.waited < 0.1 * fast.scheduler.count


@pytest.mark.slow
@pytest.mark.parametrize(("link", "fragments"), [(0.05, 1), (5.0, 5), (15.0, 12)])
def test_fragments_follow_the_link_and_every_step_is_in_every_part(link, fragments, new_world):
    world = new_world(every="auto", steps=30 + int(10 * link), parts=12)
    both = [world.start(name, link_seconds=link) for name in "ab"]
    world.finish()
    records = check(world)
    assert statistics.median(12 / len(x.parts) for x in records) == pytest.approx(fragments, abs=1)
    assert statistics.median(x.delay for x in changes_of(records)) <= 4
    np.testing.assert_allclose(both[0].x.reshape(12, -1).sum(axis=1), world.steps, rtol=0.03)
    assert all(x.waited < 2.4 * link + 5 for x in both)  # for the last round


def test_a_store_with_a_long_latency_gets_fewer_fragments(new_world):
    world = new_world(every="auto", steps=200, parts=12)
    world.latency = 1.0
    for name in "ab":
        world.start(name, link_seconds=15.0)
    world.finish()
    assert 2 <= statistics.median(12 / len(x.parts) for x in check(world)) <= 4


@pytest.mark.slow
@pytest.mark.parametrize(("step", "link"), [(1, 24), (7, 12)])
def test_a_late_partner_gets_its_work_into_all_fragments(step, link, new_world):
    world = new_world(every="auto", steps=300, parts=12)
    fast = [world.start(name, link_seconds=12.0) for name in "ab"]
    late = world.start("late", step, link)
    world.finish()
    steps = collections.Counter()
    for change in changes_of(check(world)):
        steps.update({(change.name, x.number): change.last + 1 - x.first for x in change.parts})
    assert min(steps["late", part] for part in range(12)) >= 0.7 * late.scheduler.count
    assert all(x.waited < 60 for x in fast)  # for the last round


@pytest.mark.slow
def test_a_fragment_that_misses_its_round_is_sent_again_with_its_compression_error(new_world):
    world = new_world(every="auto", steps=150, parts=12, rule=dense("int2"))
    _, cut = (world.start(name, link_seconds=12.0) for name in "ab")
    world.run(50)
    cut.cut_until = world.time + 6
    world.finish()
    records = check(world)
    assert any(x.settled["b"].outcome == "missed" for x in records[1:])
    own = [x for x in changes_of(records) if x.name == "b"]
    for part in range(12):
        ranges = [(p.first, x.last) for x in own for p in x.parts if p.number == part]
        assert all(b[0] == a[1] + 1 for a, b in itertools.pairwise(ranges))


@pytest.mark.slow
def test_the_outer_step_has_no_jump_between_short_and_long_sweeps(new_world):
    def settings(every):
        world = new_world(every=every, steps=12 * every, rule=auto(), parts=1)
        for name in "abc":
            world.start(name)
        world.finish()
        x = world.job().committed(10)
        return x.rate, x.momentum, share_to_carry(x, every)

    assert np.abs(np.diff([settings(every) for every in range(3, 10)], axis=0)).max() < 0.2


@pytest.mark.parametrize(("copies", "every"), [([9, 9, 9], 2), ([9, 9, 9, 0.21, 0.21, 0.21], 9)])
def test_slow_copies_lengthen_automatic_rounds_but_their_compilation_does_not(
    copies, every, new_world
):
    world = new_world(every="auto")
    scheduler = world.start("a").scheduler
    for seconds in copies:
        scheduler.copied(seconds)
    world.finish()
    assert check(world)[0].every == every


@pytest.mark.slow
def test_a_newcomer_that_finds_all_silent_is_not_told_that_it_falls_behind(new_world):
    world = new_world(steps=170, anchor_every=100)
    first = world.start("a")
    world.run(120)
    first.frozen_until = world.time + 20
    world.run(12)
    world.start("late", link_seconds=0.5)
    world.finish()
    assert steps_of(check(world))["late"]
    assert not any("cannot catch up" in line for line in world.lines)


def test_islands_warn_when_their_links_leave_too_few_rounds(new_world):
    for link, warnings in [(1.0, 0), (12.0, 2)]:
        world = new_world(every="auto", steps=120, parts=1)
        world.start("a", link_seconds=link), world.start("b", link_seconds=link)
        world.finish()
        assert sum("no better than one machine" in line for line in world.lines) == warnings


@pytest.mark.slow
def test_automatic_rounds_wait_for_an_equal_island_that_is_a_step_late(new_world):
    have_both = []
    for seed in range(4):
        world = new_world(seed, every="auto", steps=120, parts=1, grace=30.0)
        both, rng = [world.start(name, link_seconds=0.3) for name in "ab"], world.rng
        while any(x.is_alive for x in both):
            world.run(rng.expovariate(2 / 3))
            rng.choice(both).frozen_until = world.time + rng.uniform(0, 1.5)
        have_both += [len(x.changes) == 2 for x in check(world)]
    assert np.mean(have_both) > 0.95


@pytest.mark.slow
def test_islands_that_take_turns_in_being_slow_each_take_the_steps_of_the_job(new_world):
    world = new_world(every="auto", steps=200, parts=1)
    both = [world.start("a", 1.0), world.start("b", 2.0)]
    while any(x.is_alive for x in both):
        world.run(10)
        for x in both:
            x.step_seconds = 3 - x.step_seconds
    # Skipping to the faster one's number in every round would leave them about three quarters.
    assert min(steps_of(check(world)).values()) >= 0.93 * world.steps


def test_uneven_changes_lower_the_automatic_outer_rate(new_world):
    world = new_world(every=20, steps=80, rule=auto(), parts=1)
    world.start("fast"), world.start("slow", 2.0)
    world.finish()
    record = check(world)[2]
    assert [x.steps for x in record.changes] == [20, 10]
    # Two thirds of the tokens come in 20 steps and a third in 10; the delay takes off a little.
    assert record.rate == pytest.approx(5 / 6, abs=0.01)


@pytest.mark.slow
def test_the_mergers_of_a_fragment_get_equal_shares(new_world):
    world = new_world(every="auto", steps=100, parts=48, rule=auto())
    for name in "abcd":
        world.start(name, link_seconds=5.5)
    world.finish()
    assert statistics.mode(len(x.parts) for x in check(world) if x.mergers) == 8


@pytest.mark.slow
@pytest.mark.parametrize(("cores", "every"), [(None, 2), (2, 25)])
def test_merging_lengthens_automatic_rounds_if_it_takes_the_trainings_cores(
    cores, every, new_world, monkeypatch
):
    world = new_world(every="auto", steps=200)
    # A second to encode a part, and one to apply it.
    monkeypatch.setattr("jdml.islands.hosts.partition.thread_time", itertools.count().__next__)
    scheduler = world.start("a").scheduler
    scheduler.steps = scheduler.steps._replace(cores=cores)
    world.finish()
    assert check(world)[3].every == pytest.approx(every, abs=1)


@pytest.mark.slow
def test_steps_longer_than_the_grace_are_all_taken(new_world):
    world = new_world(every=10, steps=60, grace=0.5)
    world.start("a", 2.0), world.start("b", 2.3)
    world.finish()
    assert steps_of(check(world)).total() >= 108


def test_a_change_counts_by_its_tokens_and_the_merge_keeps_its_length():
    def change(steps, tokens, base=0, worth=1.0):
        return PseudoGradient(
            "a",
            1,
            1,
            base,
            1,
            steps,
            steps,
            tokens,
            None,
            None,
            0,
            0,
            worth=worth,
            parts=(PartOfChange(0, 1),),
        )

    for changes, expected in [
        ([change(20, 300), change(20, 100)], [0.75, 0.25]),
        ([change(20, 100), change(20, 100, worth=0.25)], [0.8, 0.2]),
        ([change(20, 100), change(5, 25)], [0.8, 0.8]),
        ([change(20, 320), change(2, 320)], [0.9, 1.0]),
        ([change(20, 100), change(20, 100, base=-2)], [0.75, 0.25]),
    ]:
        assert merge_weights(changes, 0, 20) == pytest.approx(expected)


@pytest.mark.slow
@pytest.mark.parametrize(("link", "catches_up"), [(8, True), (150, False)])
def test_a_newcomer_on_a_slow_link_catches_up_or_is_told(link, catches_up, new_world):
    world = new_world(steps=2400, anchor_every=1000)
    fast = world.start("fast")
    world.run(20)
    far = world.start("far", link_seconds=link)
    world.run(1000, lambda: far.scheduler.accepted)
    assert bool(far.scheduler.accepted) == catches_up
    assert any("far: cannot catch up" in line for line in world.lines) != catches_up
    assert fast.waited < 0.1 * fast.scheduler.count


@pytest.mark.slow
def test_a_late_change_goes_into_a_later_round_unless_it_is_too_old(new_world):
    for seconds, is_kept in [(12, True), (60, False)]:
        world = new_world(steps=96)
        _, cut = world.start("a"), world.start("cut")
        world.run(9)
        cut.cut_until = world.time + seconds
        world.finish()
        own = [x for x in changes_of(check(world)) if x.name == "cut"]
        assert all(y.first == x.last + 1 for x, y in itertools.pairwise(own)) == is_kept


@pytest.mark.slow
def test_below_the_minimum_islands_wait_and_say_for_whom(new_world):
    world = new_world(min=2)
    a = world.start("a")
    world.run(30)
    assert a.member.waiting_for == "1 more of at least 2 islands: no other island has joined"
    b = world.start("b")
    world.run(15)
    b.is_alive = False
    world.run(30)
    rounds, requests = len(world.job().records()), a.store.requests
    world.run(600)
    assert 0 < rounds == len(world.job().records())
    assert world.job().member("a").note == "waiting for 1 more of at least 2 islands: b (silent)"
    assert a.store.requests - requests < 6 * 600 / a.island.beat
    world.start("b")
    world.finish()
    check(world)


@pytest.mark.slow
def test_a_step_longer_than_a_round_counts_for_the_minimum_and_is_not_waited_for(new_world):
    world = new_world(min=2, steps=96)
    fast, _ = world.start("fast"), world.start("slow", 12.0)
    world.finish()
    assert steps_of(check(world))["slow"] >= 5
    assert fast.waited < 12 + 3  # for the slow island's first step


def test_a_name_in_use_is_refused_and_a_frozen_island_loses_its_name(new_world):
    world = new_world(steps=120)
    first = world.start("a")
    with pytest.raises(ValueError, match="The name a is in use"):
        world.start("a")
    first.frozen_until = world.time + 20
    assert world.start("a").member.context.incarnation == 2
    world.finish()
    assert "Another island has taken the name a" in str(first.member.error)
    check(world)


@pytest.mark.parametrize("reason", ["damaged", "not finite"])
def test_a_bad_change_is_left_out_and_reported(reason, new_world):
    world = new_world(min=2)
    world.start("a")
    bad = world.start("bad")
    bad.store.is_local = True
    world.run(4.5)
    if reason == "damaged":
        bad.garble = lambda key, data: data[:-1] if key.startswith("changes/00000002") else data
    else:
        bad.x[-1] = np.inf
    world.finish()
    left_out = [(r.round, x.name, x.reason) for r in check(world) for x in r.left_out]
    assert left_out == [(2, "bad", reason)]
    assert f"a: round 2 left out the change of bad: it is {reason}" in world.lines


def test_a_part_that_a_cache_hides_for_a_while_is_not_called_damaged(new_world):
    world = new_world(min=2, steps=16)
    for process in [world.start(name) for name in "ab"]:

        def get(key, real=process.store._get, seen={}):  # noqa: B006
            is_hidden = "changes/" in key and world.time < seen.setdefault(key, world.time) + 1
            return None if is_hidden else real(key)

        process.store._get = get
    world.finish()
    assert all(len(x.changes) == 2 and not x.left_out for x in check(world))


def test_a_huge_change_is_scaled_down(new_world):
    world = new_world()
    _, broken = world.start("a"), world.start("broken")
    world.run(9)
    broken.increment = 1e6
    world.finish()
    check(world)
    assert world.job().newest().values[0].max() < 20


def test_the_first_change_of_an_extension_is_not_taken_for_a_huge_one(new_world):
    world = new_world(steps=8)
    for name in "ab":
        world.start(name).increment = 1e-3  # the end of a schedule
    world.finish()
    world.steps = 16
    world.start("a")
    world.finish()
    assert {x.clip for x in changes_of(world.job().records())} == {1}
    assert world.job().newest_record().step == 16


def test_an_island_whose_arithmetic_differs_reloads_the_model(new_world, monkeypatch):
    world, result = new_world(anchor_every=100), Job.anchor_after
    world.start("a")
    odd = world.start("odd", link_seconds=0.5)  # so it is not the first to apply a round

    def wrong(*arguments):
        new = result(*arguments)
        is_wrong = world.running in odd.tasks and new.round == 3
        is_wrong = is_wrong and not odd.member.rounds.is_loading
        return new._replace(digest="other") if is_wrong else new

    monkeypatch.setattr(Job, "anchor_after", wrong)
    world.finish()
    check(world)
    hows = [how for name, _, _, how in world.digests if name == "odd" and how != "replayed"]
    assert hows == ["mismatch", "loaded"]


def test_a_newcomer_gets_past_a_damaged_model_and_a_damaged_change(new_world):
    world = new_world(steps=160, anchor_every=8)
    world.start("a")
    world.run(80)
    for key in world.objects:
        if "/part-" in key:
            world.objects[key] = b"\1" + world.objects[key][1:]
    world.start("new")
    world.finish()
    assert steps_of(check(world, is_damaged=True))["new"] > 60


def test_a_wrong_clock_does_not_let_an_island_extend_a_running_job(new_world):
    world = new_world(steps=400)
    running = world.start("a")
    world.run(20)
    ahead = types.SimpleNamespace(now=world.now, sleep=world.sleep, wall=lambda: world.time + 3600)
    with pytest.raises(ValueError, match=r"no other island is running \(a is\)"):
        check_length(world.job(), "b", 4000, ahead, print)
    running.is_alive = False
    assert check_length(world.job(), "b", 4000, ahead, print)


def test_the_early_check_refuses_a_running_name_and_does_not_wait_for_a_silent_one(new_world):
    world = new_world(steps=400)
    running = world.start("a")
    world.run(20)
    with pytest.raises(ValueError, match="The name a is in use"):
        check_name(world.job(), "a", None, world, print)
    running.is_alive = False
    world.sleep(60)
    before = world.now()
    check_name(world.job(), "a", None, world, print)
    assert world.now() == before


def test_the_steps_after_the_last_change_count_as_lost(new_world):
    world = new_world(steps=400)
    running = world.start("a")
    world.run(20)
    running.is_alive = False
    job = world.job()
    sent = max(job.offer(key).step for key in job.offers())
    last = dataclasses.replace(job.member("a"), step=sent + 7)
    assert lost_steps(job, last) == range(sent + 1, sent + 8)
    assert not lost_steps(job, dataclasses.replace(last, state="finished"))


def test_a_start_gets_a_new_number_although_the_store_has_lost_the_last(new_world):
    world = new_world()
    first = world.start("a")
    world.run(20)
    first.is_alive = False
    for folder in ("lives", "members", "offers"):
        world.job().store.remove(folder)
    with pytest.raises(ValueError, match="cannot know how much ε"):
        claim_name(world.job(), first.island, {"privacy": {"epsilon": 1}}, world, print)
    assert world.start("a").member.context.incarnation == 2
    world.finish()


def test_a_private_island_cannot_start_again_without_privacy(new_world):
    world = new_world()
    job = world.start("a").member.job
    me = {"token": 1, "machine": None, "pid": 0, "privacy": {"epsilon": 1}}
    claim_name(job, island := Island("memory", "b"), me, world, print)
    with pytest.raises(ValueError, match="is private"):
        claim_name(job, island, {"token": 2}, world, print)


@pytest.mark.slow
def test_the_store_is_bounded_also_after_a_kill_during_an_upload(new_world):
    world = new_world(steps=160)
    killed, *_ = [world.start(name) for name in "abcde"]
    assert world.run(60, lambda: "changes/00000003/a.1/part-00000" in world.objects)
    killed.is_alive = False
    world.finish()
    check(world)
    job = world.job()
    assert len(job.numbers("anchors")) == 2
    assert len(set(job.numbers("changes")) - {3}) <= 16 >= len(job.numbers("merged"))
    assert len(job.offers()) == 5
    assert job.store.names("changes/00000003") == ["a.1"]


def test_an_island_commits_nothing_to_a_store_that_was_emptied(new_world):
    world = new_world()
    world.start("a")
    world.run(7)
    world.objects.clear()
    with pytest.raises(ValueError, match="The job that a has joined was removed from memory"):
        world.run(60)
    assert not world.job().records()
