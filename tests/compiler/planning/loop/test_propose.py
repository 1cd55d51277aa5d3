"""The loop's decisions, for invented estimates and measurements. Nothing is compiled."""

import math

import pytest

from jdml.compiler.costs.chips.device_memory import MemoryBudget
from jdml.compiler.planning.loop.candidates import (
    Candidate,
    Estimate,
    Measurement,
    SearchSpace,
    Tier,
)
from jdml.compiler.planning.loop.propose import choose, propose
from jdml.compiler.step_plan import MemoryPolicy, RematLevel

STATE = 10
WHOLE = MemoryPolicy()


def policy(count=1, fraction=0.0):
    return MemoryPolicy(count, RematLevel(fraction))


def activations(x):
    """The fraction of the whole step's activations that a policy keeps."""
    return (1 - 0.8 * x.remat.fraction) / x.accumulate


class Space(SearchSpace):
    """Recomputing everything costs 30 %, and each doubling of the micro-batches 25 %."""

    budget = MemoryBudget(limit=120, usable=110)
    safety_factor = 1.15

    def __init__(self, estimated, variant=""):
        self.estimated = estimated
        self.variant = variant
        self.listed = set()

    def list_whole_steps(self):
        return [self.make_candidate(WHOLE)]

    def iter_tiers(self, activation_scale):
        yield Tier(0, self.list_whole_steps)
        yield Tier(1, lambda: self.list_policies([1]))
        yield Tier(1.25, lambda: self.list_policies([2, 4, 8, 16]))

    def list_policies(self, counts):
        self.listed.update(counts)
        return [self.make_candidate(policy(n, x / 10)) for n in counts for x in range(11)]

    def make_candidate(self, x):
        return Candidate(x, variant=self.variant)

    def estimate(self, candidate):
        x = candidate.policy
        seconds = (1 + 0.3 * x.remat.fraction) * 1.25 ** math.log2(x.accumulate)
        return Estimate(STATE, self.estimated * activations(x), seconds)


def search(space, measure):
    """Returns the compiled policies in their order, and the winner."""
    measurements = {}
    while candidate := propose([space], measurements):
        assert candidate not in measurements
        measurements[candidate] = measure(candidate.policy)
    winner = choose(space, measurements)
    return [candidate.policy for candidate in measurements], winner and winner.policy


def needing(real, constant=0):
    return lambda x: Measurement(STATE + constant + real * activations(x))


def test_a_step_that_fits_compiles_once_and_lists_no_savings():
    space = Space(50)
    assert search(space, needing(50)) == ([WHOLE], WHOLE)
    assert not space.listed


def test_a_right_estimate_compiles_once_and_lists_only_what_could_win():
    space = Space(170)
    assert search(space, needing(170)) == ([policy(1, 0.6)], policy(1, 0.6))
    assert space.listed == {1}


@pytest.mark.parametrize(
    ("bound", "is_listed"), [((80, 1.3), False), ((200, 1), False), ((80, 1), True)]
)
def test_a_tier_is_listed_only_if_its_bounds_allow_a_faster_fit(bound, is_listed):
    class BoundedSpace(Space):
        def iter_tiers(self, activation_scale):
            yield Tier(1, lambda: self.list_policies([1]))
            yield Tier(1, lambda: self.list_policies([2]), lambda: [Estimate(STATE, *bound)])

    space = BoundedSpace(170)
    assert search(space, needing(170)) == ([policy(1, 0.6)], policy(1, 0.6))
    assert (2 in space.listed) == is_listed


@pytest.mark.parametrize("estimated", [130, 400, 2000, 1e5])
def test_the_whole_step_wins_if_it_fits_however_large_its_estimate(estimated):
    compiled, winner = search(Space(estimated), needing(95))
    assert winner == WHOLE
    assert len(compiled) <= 2


@pytest.mark.parametrize("real", [105, 300, 1000, 5000])
@pytest.mark.parametrize("error", [0.1, 0.7, 1.5, 10])
def test_a_wrong_estimate_ends_near_the_fastest_step(real, error):
    space, exact = Space(error * real), Space(real)
    candidates = exact.list_policies([1, 2, 4, 8, 16])
    compiled, winner = search(space, needing(real))
    fitting = [x for x in candidates if exact.estimate(x).peak_bytes <= 110]
    fastest = min(exact.estimate(x).seconds for x in fitting)
    assert needing(real)(winner).fits(space.budget)
    assert exact.estimate(Candidate(winner)).seconds <= 1.06 * fastest
    assert len(compiled) <= 3


def test_savings_that_hardly_help_are_not_taken():
    compiled, winner = search(Space(5), needing(5, constant=500))
    assert winner == WHOLE
    assert len(compiled) <= 3


def test_the_margin_is_the_last_choice():
    _, winner = search(Space(300), needing(300, constant=100))
    assert 110 < needing(300, constant=100)(winner).peak_bytes <= 120


def test_a_refusal_has_compiled_the_most_recomputation():
    compiled, _ = search(Space(1e6), needing(1e6))
    assert compiled == [policy(16, 1.0)]


def test_rejections_without_a_size_end_with_a_step_that_fits():
    def measure(x):
        fits = needing(2000)(x).peak_bytes <= 110
        return needing(2000)(x) if fits else Measurement(rejection="too large")

    compiled, winner = search(Space(50), measure)
    assert measure(winner).has_compiled
    assert len(compiled) <= 6


def test_a_kind_of_saving_that_fails_is_replaced_by_another():
    def measure(x):
        return Measurement(failure="no remat") if x.remat.fraction else needing(170)(x)

    assert search(Space(170), measure) == ([policy(1, 0.6), WHOLE, policy(2)], policy(2))


def test_a_failure_of_the_whole_step_ends_the_search():
    compiled, winner = search(Space(170), lambda x: Measurement(failure="the user's"))
    assert compiled == [policy(1, 0.6), WHOLE]
    assert winner is None


def test_a_failure_after_a_fit_leaves_that_fit():
    def measure(x):
        return Measurement(failure="too many") if x == WHOLE else needing(50)(x)

    compiled, winner = search(Space(170), measure)
    assert WHOLE in compiled
    assert winner == compiled[0]


def test_replayed_times_overrule_the_formulas():
    slow, fast = Candidate(WHOLE), Candidate(policy(2))
    measurements = {slow: Measurement(50, seconds=2), fast: Measurement(50, seconds=1)}
    assert choose(Space(50), measurements) == fast


def test_another_variant_is_searched_only_if_the_first_cannot_run():
    spaces = [Space(50), Space(50, "other")]
    assert propose(spaces, {Candidate(WHOLE): Measurement(60)}) is None
    assert propose(spaces, {Candidate(WHOLE): Measurement(failure="no")}).variant == "other"


class RivalSpace(Space):
    """A step sends 100 bytes of gradients. By the formulas, another mesh is 10 % slower."""

    other = Candidate(WHOLE, mesh=(("seq", 8),))

    def count_weight_bytes(self, candidate):
        return 100

    def list_rival_meshes(self):
        return [self.other]

    def estimate(self, candidate):
        estimate = super().estimate(candidate)
        return estimate._replace(seconds=estimate.seconds * (1.1 if candidate.mesh else 1))


FIRST = Candidate(WHOLE)
PLAIN = Candidate(WHOLE._replace(is_plain=True))


def timed(seconds, waiting=0.0, sent=100, size=50):
    return Measurement(size, seconds=seconds, waiting_seconds=waiting, sent_bytes=sent)


@pytest.mark.parametrize(
    ("script", "winner"),
    [
        ({FIRST: timed(1, waiting=0.05, sent=1000)}, FIRST),
        ({FIRST: timed(1, waiting=0.12)}, FIRST),
        ({FIRST: timed(1, waiting=0.12, sent=1000), PLAIN: timed(0.9)}, PLAIN),
        ({FIRST: timed(1, waiting=0.12, sent=1000), PLAIN: timed(1.1)}, FIRST),
        ({FIRST: timed(1, waiting=0.12, sent=1000), PLAIN: timed(0.9, size=130)}, FIRST),
        ({FIRST: timed(1, waiting=0.12, sent=1000), PLAIN: Measurement(failure="XLA's")}, FIRST),
        ({FIRST: timed(1, waiting=0.5), RivalSpace.other: timed(0.6)}, RivalSpace.other),
        ({FIRST: timed(1, waiting=0.5), RivalSpace.other: timed(1.2)}, FIRST),
    ],
)
def test_only_a_step_that_waits_has_rivals_and_the_fastest_that_fits_wins(script, winner):
    space = RivalSpace(50)
    measurements = {}
    while candidate := propose([space], measurements):
        measurements[candidate] = script[candidate]
    assert list(measurements) == list(script)
    assert choose(space, measurements) == winner


@pytest.mark.parametrize(
    ("sent", "flops", "winner"), [(2**20, 1, PLAIN), (2**30, 1, FIRST), (2**20, 8, FIRST)]
)
def test_without_times_the_plain_step_wins_if_it_sends_less_for_equal_work(sent, flops, winner):
    space = RivalSpace(50)
    measurements = {FIRST: Measurement(50, sent_bytes=2**30, flops=1)}
    assert propose([space], measurements) == PLAIN
    measurements[PLAIN] = Measurement(50, sent_bytes=sent, flops=flops)
    assert propose([space], measurements) is None
    assert choose(space, measurements) == winner


def test_a_fast_mesh_that_almost_fits_is_tried_with_the_most_recomputation():
    class Recomputing(RivalSpace):
        def recompute_most(self, candidate):
            return candidate._replace(policy=policy(1, 1.0))

    space = Recomputing(170)
    measurements = {space.other: timed(3)}
    measurements |= {Candidate(policy(1, x)): timed(1 + 0.3 * x, size=115) for x in (0, 0.3, 0.6)}
    assert propose([space], measurements) == Candidate(policy(1, 1.0))
    measurements[space.other] = timed(1.4)
    assert propose([space], measurements) is None
