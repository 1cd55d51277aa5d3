"""Adam methods that exchange a compressed momentum, as in their papers."""

import numpy as np

from tests.references.gradients import TwoSided, signs
from tests.references.models import apart
from tests.references.workers import STEPS, rate

B1, B2 = 0.9, 0.999


def one_bit_adam(workers, warmup, block, eps, corrected=True):
    """Tang et al. 2021, algorithm 1; ``corrected`` adds Adam's two bias corrections.

    Without a block, the momentum is exchanged exactly.
    """
    x, m, v = workers.start, 0, 0
    exchange = TwoSided(workers.num, lambda c: c if block is None else signs(c, block))
    for t in range(STEPS):
        g = workers.gradients(x, t)
        if t < warmup:
            m = B1 * m + (1 - B1) * g.mean(0)
            v = B2 * v + (1 - B2) * g.mean(0) ** 2
        else:
            m = exchange(B1 * m + (1 - B1) * g)
        of_m = 1 - B1 ** (t + 1) if corrected else 1
        of_v = 1 - B2 ** min(t + 1, warmup) if corrected else 1
        x = x - rate(t) * (m / of_m) / (np.sqrt(v / of_v) + eps)
        yield x


def zero_one_adam(workers, freeze, kappa, double_every, most, block, eps, weight_decay):
    """Lu et al. 2023, algorithm 1 with both policies.

    The workers exchange u, the sum of ``γ m`` including residuals. As in the docstring of the
    method, the variance is updated before the model, both biases are corrected where u is applied
    (not in the exchanged values), ``eps`` is outside the root, and weights decay as in AdamW.
    """
    start, m, v, u = workers.start, 0, 0, 0
    x = apart(workers)
    exchange = TwoSided(workers.num, lambda c: signs(c, block))
    looked, look_next, total, plain, since = 0, 0, 0.0, 0.0, 0
    for t in range(STEPS):
        g = workers.gradients(x, t)
        if t == look_next and t < freeze:
            v = B2 * v + (1 - B2) * g.mean(0) ** 2
            look_next, looked = t + 2 ** (looked // kappa), looked + 1
        d = np.sqrt(v / (1 - B2**looked)) + eps
        gamma = rate(t) / (1 - B1 ** (t + 1))
        m = B1 * m + (1 - B1) * g
        u, total, plain, since = u + gamma * m, total + gamma, plain + rate(t), since + 1
        x = x - gamma * m / d - weight_decay * rate(t) * x
        interval = min(2 ** (max(t + 1 - freeze, 0) // double_every), most)
        if since >= interval:
            m = exchange(plain * u / total) / plain
            start = start - total * m / d - weight_decay * plain * start
            x, u, total, plain, since = apart(workers._replace(start=start)), 0, 0.0, 0.0, 0
        yield x
