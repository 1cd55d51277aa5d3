"""Where a TPU's rounding leaves the answer open, ``verify`` decides with exact matmuls."""

import functools
import types
import warnings

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import jdml
from jdml.compiler.loss_passes.attention.report import AttentionReport, Site
from jdml.compiler.step_plan import FusedAttention
from jdml.kernels.attention.backends import SPLASH
from jdml.kernels.backends import Choice
from jdml.step.verify.exact_matmuls import settle_with_exact_matmuls
from jdml.step.verify.result import Verification
from tests.step.verify import entry_points
from tests.step.verify.entry_points import in_both_entry_points
from tests.support.rounded_matmuls import rounding_matmuls

RANDOM = np.random.default_rng(0)
WEIGHTS = list(RANDOM.normal(size=(2, 16, 64, 64)).astype("float32") / 6)
X = RANDOM.normal(size=(64, 64)).astype("float32")


@pytest.fixture(scope="module")
def _as_on_tpus():
    with rounding_matmuls("tpu"):
        yield


def deep_loss(weights, x, precision=None):
    """Its normalizations and ReLUs amplify rounding, like those of a ResNet."""
    matmul = functools.partial(jnp.matmul, precision=precision)

    def block(x, pair):
        hidden = jax.nn.relu(jax.nn.standardize(matmul(x, pair[0]), 0))
        return x + matmul(hidden, pair[1]), None

    return jnp.mean(jax.lax.scan(block, x, weights)[0] ** 2)


def verify(entry_point, loss_fn=deep_loss, **options):
    with warnings.catch_warnings(action="ignore", category=jdml.ResultWarning):
        return entry_points.verify(entry_point, WEIGHTS, loss_fn, X, **options)


@pytest.mark.slow
@pytest.mark.usefixtures("_as_on_tpus")
@in_both_entry_points
def test_a_right_step_passes_with_the_tolerance_of_float32(entry_point):
    result = verify(entry_point)
    assert result
    assert result.rounded_error > 1e-3
    assert result.tolerance < 0.01
    assert "compared with exact float32 matmuls" in str(result)


@pytest.mark.slow
@pytest.mark.usefixtures("_as_on_tpus")
@in_both_entry_points
def test_a_broken_pass_that_rounding_would_hide_is_found(entry_point, monkeypatch):
    def steeper(x):
        return x + 0.02 * (x - jax.lax.stop_gradient(x))

    def wrong_remat(loss, fraction, **policies):
        return lambda params, *others: loss(jax.tree.map(steeper, params), *others)

    monkeypatch.setattr("jdml.compiler.passes.remat_blocks", wrong_remat)
    result = verify(entry_point, remat="full")
    assert not result
    assert len(result.differing) == 2
    assert result.rounded_error is not None


@pytest.mark.slow
@pytest.mark.usefixtures("_as_on_tpus")
@in_both_entry_points
def test_a_precision_that_the_user_has_chosen_stays(entry_point):
    in_layers = verify(entry_point, functools.partial(deep_loss, precision="bfloat16"))
    for result in (in_layers, verify(entry_point, precision="bfloat16")):
        assert result.rounded_error is None
        assert not result.differs


@pytest.mark.parametrize(("error", "tolerance"), [(1e-4, 0.03), (0.5, 0.03), (np.nan, 0.03)])
def test_a_clear_verdict_is_not_repeated(error, tolerance):
    verdict = Verification("one device", 1.0, 1.0, {"w": error}, tolerance)
    assert settle_with_exact_matmuls(verdict, pytest.fail, []) is verdict


def test_the_first_verdict_stays_if_exact_matmuls_do_not_fit():
    verdict = Verification("one device", 1.0, 1.0, {"w": 0.5}, 0.9, undecided=("w",))
    result = settle_with_exact_matmuls(verdict, lambda: None, [])
    assert not result
    assert "exact float32 matmuls, for lack of memory" in str(result)


def test_it_says_that_splash_has_not_run_with_exact_matmuls():
    report = AttentionReport(replaced=(Site("model.py:1", 1, choice=Choice(SPLASH)),))
    plan = types.SimpleNamespace(attention=FusedAttention(512, report))
    rounded, exact = (Verification("one device", 1.0, 1.0, {"w": x}, 2 * x) for x in (0.2, 1e-6))
    result = settle_with_exact_matmuls(rounded, lambda: exact, [plan])
    assert result
    assert "up to 20.00% open; not compared: splash" in str(result)
