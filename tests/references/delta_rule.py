"""The gated delta rule (Yang et al. 2024) and its convolution, one position after the other."""

import numpy as np


def delta_rule(query, key, value, log_decay, strength, segment_ids):
    """``S <- α (I − β k kᵀ) S + β k vᵀ; o = Sᵀ q``, with ``S = 0`` before each document."""
    batch, seq, heads, key_dim = key.shape
    output = np.zeros(value.shape)
    state = np.zeros((batch, heads, key_dim, value.shape[-1]))
    for t in range(seq):
        state[segment_ids[:, t] != segment_ids[:, max(t - 1, 0)]] = 0
        k, v = key[:, t, :, :, None], value[:, t, :, None, :]
        alpha, beta = np.exp(log_decay[:, t, :, None, None]), strength[:, t, :, None, None]
        state = alpha * (np.eye(key_dim) - beta * k @ k.mT) @ state + beta * k @ v
        output[:, t] = np.einsum("bhkv,bhk->bhv", state, query[:, t])
    return output, state


def convolution(x, weights, segment_ids):
    """``y_t = Σ_i weights[-1 - i] x_{t-i}`` over the positions of the same document."""
    y = np.zeros(x.shape)
    for row, t, i in np.ndindex(*x.shape[:2], len(weights)):
        if i <= t and segment_ids[row, t - i] == segment_ids[row, t]:
            y[row, t] += weights[-1 - i] * x[row, t - i]
    return y
