"""Penalties and constraints: the result of each operator minimizes its definition."""

import functools
import itertools

import jax
import numpy as np
import pytest

from jdml.models.linear.penalties import box, elastic_net, l1, l1_ball, l2, non_negative, none

PENALTIES = [none(), l2(0.7), l1(0.4), elastic_net(0.3, 0.5)]
CONSTRAINTS = [box(-0.5, 0.8), non_negative(), l1_ball(1.1)]
RANDOM = np.random.default_rng(0)
POINTS = RANDOM.standard_normal((3, 6))


# One program for each kind of penalty, instead of one for each operation.
@functools.partial(jax.jit, static_argnums=1)
def call(penalty, method, *args):
    return getattr(penalty, method)(*args)


def test_a_rescaled_penalty_has_one_strength_per_weight():
    penalty = elastic_net(0.3, 0.5)
    w = POINTS[0]
    scales = np.logspace(-2, 3, 6)
    rescaled = penalty.rescaled(scales)
    np.testing.assert_allclose(call(rescaled, "value", scales * w), call(penalty, "value", w))
    assert call(rescaled, "of_weight", 5).l2 == pytest.approx(0.5e-6)
    with pytest.raises(ValueError, match="box cannot be rescaled"):
        box(0, 1).rescaled(scales)


def name(penalty):
    return penalty.name


def objective(penalty, z, v, step):
    return float(call(penalty, "value", z)) + ((z - v) ** 2).sum() / (2 * step)


@pytest.mark.quick("box0")
@pytest.mark.parametrize("penalty", PENALTIES + CONSTRAINTS, ids=name)
def test_prox_is_the_best_point(penalty):
    draws = np.random.default_rng(2)
    for v in POINTS:
        z = np.asarray(call(penalty, "prox", v, 0.6))
        best = objective(penalty, z, v, 0.6)
        assert np.isfinite(best)
        for size in (1e-3, 0.1, 1.0):
            for other in z + size * draws.standard_normal((40, 6)):
                other = np.asarray(call(penalty, "project", other)) if penalty.constraint else other
                assert objective(penalty, other, v, 0.6) >= best - 1e-12


@pytest.mark.parametrize("penalty", PENALTIES + CONSTRAINTS, ids=name)
def test_moreau_relates_prox_and_conjugate(penalty):
    """``v - prox_R(v)`` is the prox of R*, and the Fenchel-Young inequality is tight there."""

    @jax.jit
    def sides(v):
        z = penalty.prox(v, 1.0)
        u = v - z
        return penalty.value(z) + penalty.conjugate(u), z @ u

    for v in POINTS:
        both, product = map(float, sides(v))
        assert both == pytest.approx(product, abs=1e-12)


@pytest.mark.parametrize("penalty", PENALTIES, ids=name)
def test_gradient_of_the_smooth(penalty):
    if not penalty.smooth:
        with pytest.raises(ValueError, match="no gradient"):
            penalty.gradient(POINTS[0])
        return
    expected = jax.jit(jax.grad(penalty.value))(POINTS[0])
    np.testing.assert_allclose(call(penalty, "gradient", POINTS[0]), expected, atol=1e-14)


@pytest.mark.quick("box")
@pytest.mark.parametrize("constraint", [box(-0.5, 0.8), l1_ball(1.1)], ids=name)
def test_lmo_is_least_of_all_feasible(constraint):
    draws = np.random.default_rng(2)
    for gradient in POINTS:
        s = np.asarray(call(constraint, "lmo", gradient))
        assert float(call(constraint, "value", s)) == 0.0
        for other in draws.standard_normal((40, 6)):
            feasible = np.asarray(call(constraint, "project", 3 * other))
            assert gradient @ feasible >= gradient @ s - 1e-12


def test_constraints_are_infinite_outside():
    outside = {"box": -0.6, "l1_ball": 0.2}
    for constraint in CONSTRAINTS:
        if constraint.name in outside:
            assert np.isinf(call(constraint, "value", np.full(6, outside[constraint.name])))
    assert np.isinf(call(non_negative(), "value", np.array([1.0, 0, 0, 0, 0, -1e-3])))


def test_jit_cannot_take_one_kind_of_penalty_for_another():
    for first, second in itertools.combinations(PENALTIES + CONSTRAINTS, 2):
        is_same = jax.tree.structure(first) == jax.tree.structure(second)
        assert is_same == (type(first) is type(second))


def test_strengths_are_leaves_of_one_program():
    traces = []

    @jax.jit
    def value(penalty, w):
        traces.append(1)
        return penalty.value(w)

    w = POINTS[0]
    assert float(value(l2(2.0), w)) == pytest.approx(float(w @ w))
    assert float(value(l2(4.0), w)) == pytest.approx(2 * float(w @ w))
    assert len(traces) == 1


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda: l2(-1e-9), r"l2\(strength=-1e-09"),
        (lambda: l1(float("nan")), r"l1\(strength=nan"),
        (lambda: elastic_net(0.1, -1.0), "elastic_net's l2"),
        (lambda: box(1.0, 0.0), "low <= high"),
        (lambda: l1_ball(0.0), "l1_ball"),
        (lambda: l2(1.0).project(POINTS[0]), "not a constraint"),
        (lambda: l1(1.0).lmo(POINTS[0]), "no linear minimization oracle"),
    ],
)
def test_refused(make, message):
    with pytest.raises(ValueError, match=message):
        make()
