"""The server's rules for asynchronous updates compared with the formulas of their papers, in
f64.

Four workers have different speeds and data. Worker k computes its update number n on the model that
it has read last. The order of updates is drawn once, and references use the same order.
"""

import numpy as np
import optax
import pytest

from jdml.communicate.pace import (
    Rule,
    Server,
    add,
    apply_optimizer,
    async_admm,
    asynchronous,
    dc_asgd,
    delayed_nesterov,
    elastic_center,
)

K, SIZE, RATE = 4, 6, 0.2
DRAW = np.random.default_rng(2)
CURVATURE, OPTIMUM = DRAW.uniform(0.3, 1.7, (K, SIZE)), 3 * DRAW.normal(size=(K, SIZE))
ORDER = DRAW.choice(K, 60, p=[0.45, 0.3, 0.2, 0.05]).tolist()
TASTES = [DRAW.permutation(K).tolist() for _ in range(120)]
"""Who is fastest in each moment, where some have to wait."""


def gradient(k, w):
    return CURVATURE[k] * (w - OPTIMUM[k])


def serve(rule, update_of):
    """The server's model after each update; ``update_of(k, model)`` computes the updates."""
    server = Server(np.zeros(SIZE), rule, K)
    for k in range(K):
        server.register(k)
    read, clocks = [server.pull(k) for k in range(K)], [0] * K
    for k in ORDER:
        update = update_of(k, read[k].params)
        server.push(k, 0, clocks[k], update, read[k].version)
        clocks[k] += 1
        read[k] = server.pull(k)
        yield server.params


def follow(change, update_of=gradient):
    """The same with the formula ``change(w, update, base) -> w``."""
    w = np.zeros(SIZE)
    read = [w] * K
    for k in ORDER:
        w = read[k] = change(w, update_of(k, read[k]), read[k])
        yield w


def compensated():
    """Zheng et al. 2017: ``w <- w - γ (g + λ g² (w - w_base))``."""
    return lambda w, g, base: w - RATE * (g + 0.04 * g * g * (w - base))


def with_momentum():
    """An optimizer on the server (Dean et al. 2012), here SGD with momentum."""
    v = np.zeros(SIZE)

    def change(w, g, base):
        v[:] = 0.5 * v + g
        return w - RATE * v

    return change


def nesterov_delayed(num, c):
    """Liu et al. 2024, algorithm 3, on pseudo-gradients ``-u``."""
    m, buffer, count = np.zeros(SIZE), np.zeros(SIZE), 0

    def change(w, u, base):
        nonlocal count
        g, count = -u, count + 1
        buffer[:] += g
        if count % num:
            return w - 0.7 * (c * 0.9 * m + g / num)
        m[:] = 0.9 * m + buffer / num
        buffer[:] = 0
        return w - 0.7 * ((1 - c * num + c) * 0.9 * m + g / num)

    return change


def step(k, w):
    return -RATE * gradient(k, w)


RULES = {
    "asynchronous SGD": (add(-RATE), lambda: lambda w, g, base: w - RATE * g, gradient, 1e-12),
    "DC-ASGD": (dc_asgd(RATE), compensated, gradient, 1e-12),
    # Optax computes in f32.
    "momentum at the server": (
        apply_optimizer(optax.sgd(RATE, momentum=0.5)),
        with_momentum,
        gradient,
        1e-5,
    ),
    "delayed Nesterov": (
        delayed_nesterov(0.7, 0.9, 4, 0.1),
        lambda: nesterov_delayed(4, 0.1),
        step,
        1e-12,
    ),
}


@pytest.mark.parametrize("name", RULES)
def test_late_updates_do_what_the_paper_says(name):
    apply, change, update_of, tolerance = RULES[name]
    found = np.stack(list(serve(Rule(asynchronous(), apply), update_of)))
    expected = np.stack(list(follow(change(), update_of)))
    assert np.abs(found - expected).max() <= tolerance * np.abs(expected).max()


def test_asynchronous_elastic_averaging():
    """Zhang et al. 2015, algorithm 1: ``d = α (x_k - c)``, ``x_k <- x_k - d``, ``c <- c + d``."""
    alpha = 0.9 / K
    x = np.zeros((K, SIZE))

    def distance(k, centre):
        x[k] += step(k, x[k])
        apart = x[k] - centre
        x[k] -= alpha * apart
        return apart

    found = np.stack(list(serve(Rule(asynchronous(), elastic_center(alpha)), distance)))
    x[:] = 0
    expected = np.stack(list(follow(lambda c, apart, base: c + alpha * apart, distance)))
    np.testing.assert_allclose(found, expected, rtol=1e-12)


@pytest.mark.parametrize(("reports", "age"), [(2, 3), (1, 4), (3, 2)])
def test_asynchronous_admm_with_a_partial_barrier(reports, age):
    """Zhang & Kwok 2014: z from S new reports and the others' last ones, at most τ rounds old."""
    rho, z = 0.8, np.zeros(SIZE)
    x, u, said = np.zeros((K, SIZE)), np.zeros((K, SIZE)), np.zeros((K, SIZE))
    server = Server(z, async_admm(reports, age, rho), K)
    for k in range(K):
        server.register(k)
    read, clocks = [server.pull(k) for k in range(K)], [0] * K
    heard, ages, rounds = set(), np.ones(K, int), 0  # the initial model counts as a report
    for taste in TASTES:
        k = next(k for k in taste if k not in heard)
        u[k] += x[k] - read[k].params
        for _ in range(5):
            x[k] -= RATE * (gradient(k, x[k]) + rho * (x[k] - read[k].params + u[k]))
        server.push(k, 0, clocks[k], x[k] + u[k], read[k].version)
        clocks[k] += 1
        said[k] = x[k] + u[k]
        heard.add(k)
        others = [i for i in range(K) if i not in heard]
        if len(heard) >= reports and all(ages[i] < age for i in others):
            z, rounds = said.mean(0), rounds + 1
            ages[others] += 1
            ages[list(heard)] = 1
            for i in heard:
                read[i] = server.try_pull(i)
            heard = set()
        else:
            assert server.try_pull(k) is None
        np.testing.assert_allclose(server.params, z, rtol=1e-12, atol=1e-14)
    assert rounds > len(TASTES) / K
