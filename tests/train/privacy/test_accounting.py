"""The sampler draws what the accountant assumes, and ε agrees with independent results."""

import dataclasses
import math

import jax
import numpy as np
import pytest
from scipy import optimize, stats

from jdml.train import PoissonSampler, PrivateSteps, epsilon_curve, epsilon_of, noise_for
from jdml.train.privacy.secret import normal_from_bits


def test_without_sampling_epsilon_is_that_of_one_gaussian_mechanism():
    """Balle and Wang, "Improving the Gaussian Mechanism", 2018, theorem 8."""
    mu = math.sqrt(10 / 20**2 + 30 / 10**2)

    def delta(eps):
        return stats.norm.cdf(mu / 2 - eps / mu) - math.exp(eps) * stats.norm.cdf(
            -mu / 2 - eps / mu
        )

    wanted = optimize.brentq(lambda eps: delta(eps) - 1e-5, 0, 20)
    found = epsilon_of([PrivateSteps(1.0, 20.0, 10), PrivateSteps(1.0, 10.0, 30)], 1e-5)
    assert wanted <= found <= wanted * 1.001


def test_the_noise_has_a_gaussian_tail_as_far_as_70_billion_weights_need():
    """A row is certain if it moves some weight past the largest noise."""
    tails = [(0xB504F333 << 95) >> n for n in range(124)]  # in units of 2 ** -128
    words = [[x >> 96 << 1, *(x >> n & 2**32 - 1 for n in (64, 32, 0))] for x in [*tails, 0]]
    both = np.uint32(words) | np.uint32([[[0, 0, 0, 0]], [[1, 0, 0, 0]]])
    negative, positive = np.float64(jax.jit(lambda x: normal_from_bits(x, np.float32))(both))
    np.testing.assert_array_equal(negative, -positive)
    np.testing.assert_allclose(positive[:-1], stats.norm.isf([x / 2**128 for x in tails]), 1e-6)
    # A clipped gradient exceeds a tenth of its norm in at most 100 weights.
    top, least_noise, steps = positive[-1], 0.3, 1e6
    large, small = stats.norm.sf(top - np.array([1, 0.1]) / least_noise)
    assert steps * (100 * large + 70e9 * small) < 1e-13


def test_limits_and_cuts():
    steps = PrivateSteps(0.01, 2.0, 100)
    assert epsilon_of([], 1e-5) == epsilon_of([PrivateSteps(0.5, 0.0, 0)], 1e-5) == 0
    assert epsilon_of([steps, PrivateSteps(0.5, 0.0, 1)], 1e-5) == math.inf
    for cut in (1e-18, 1e-9, 2e-8):
        found = epsilon_of([dataclasses.replace(steps, cut_probability=cut)], 1e-5)
        assert epsilon_of([steps], 1e-5 - 100 * cut * (1 + math.exp(found))) <= found < 0.25
    assert epsilon_of([dataclasses.replace(steps, cut_probability=1e-7)], 1e-5) == math.inf
    for bad in ((0, 1, 1), (1.5, 1, 1), (0.1, -1, 1), (0.1, 1, 1.5), (0.1, 1, -1)):
        with pytest.raises(ValueError, match="expected"):
            PrivateSteps(*bad)


@pytest.mark.slow
def test_the_noise_for_a_budget_is_enough_and_hardly_more():
    spent = [PrivateSteps(0.02, 3.0, 50)]
    noise = noise_for(0.5, 1e-5, 0.01, 333, spent=spent)
    planned = PrivateSteps(0.01, noise, 333)
    curve = epsilon_curve(planned, 1e-5, spent)
    assert 0.495 < curve(333) == epsilon_of([*spent, planned], 1e-5) <= 0.5 < curve(334)
    for number in (0, 1, 33, 129, 330):
        exact = epsilon_of([*spent, dataclasses.replace(planned, num_steps=number)], 1e-5)
        assert exact <= curve(number) <= min(1.04 * exact, 0.5)
    with pytest.raises(ValueError, match="spent already"):
        noise_for(0.1, 1e-5, 0.01, 333, spent=spent)


@pytest.mark.peers
@pytest.mark.filterwarnings("ignore")  # Opacus warns of the orders of its own first estimate
@pytest.mark.parametrize(
    "history",
    [[(1.1, 256 / 60000, 14000)], [(0.7, 0.02, 300)], [(4.0, 0.1, 200), (1.5, 0.01, 1000)]],
)
def test_epsilon_agrees_with_opacus(history):
    accountant = pytest.importorskip("opacus.accountants").PRVAccountant()
    accountant.history = history
    upper = accountant.get_epsilon(1e-5, eps_error=0.01)  # its estimate, plus this error
    found = epsilon_of([PrivateSteps(rate, noise, n) for noise, rate, n in history], 1e-5)
    assert found == pytest.approx(upper - 0.01, abs=0.003)


@pytest.mark.slow
def test_rows_are_drawn_independently_and_get_random_places():
    sampler = PoissonSampler(np.arange(40), 10, multiple_of=4, insecure_seed=0)
    samples = [next(sampler) for _ in range(4000)]
    counts = np.stack([np.bincount(rows[present], minlength=40) for rows, present in samples])
    assert counts.max() == 1
    error = 5 / math.sqrt(len(samples))
    np.testing.assert_allclose(counts.mean(axis=0), 0.25, atol=error * math.sqrt(0.25 * 0.75))
    np.testing.assert_allclose(np.corrcoef(counts.T), np.eye(40), atol=error)
    assert counts.sum(axis=1).var() == pytest.approx(7.5, rel=error * math.sqrt(2))
    places = np.concatenate([np.flatnonzero(present & (rows == 7)) for rows, present in samples])
    assert stats.chisquare(np.bincount(places, minlength=sampler.size)).pvalue > 1e-3


def test_the_size_is_the_least_for_a_cut_probability():
    sampler = PoissonSampler(np.arange(1000), 50, multiple_of=4, cut_probability=0.1)
    exceeds = stats.binom(1001, 0.05).sf
    assert sampler.size % 4 == 0
    assert exceeds(sampler.size) == sampler.cut_probability <= 0.1 < exceeds(sampler.size - 4)
    assert sampler.steps(2.0, 7) == PrivateSteps(0.05, 2.0, 7, sampler.cut_probability)
    assert any(next(sampler).present.all() for _ in range(500))


def test_samples_are_new_after_a_restart_and_other_data_are_refused():
    one, other = (PoissonSampler({"x": np.arange(1000)}, 50) for _ in "12")
    other.restore(one.state())
    assert not np.array_equal(next(one).rows["x"], next(other).rows["x"])
    with pytest.raises(ValueError, match="num_rows"):
        PoissonSampler(np.arange(999), 50).restore(one.state())
    for data, expected in (((np.ones(3), np.ones(4)), 1), (np.ones(3), 4), ({}, 1), (1.0, 1)):
        with pytest.raises(ValueError, match="PoissonSampler"):
            PoissonSampler(data, expected)
