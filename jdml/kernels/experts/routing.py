"""Routing: selects the experts of each token and their weights, and computes balancing losses.

The router has logits ``h`` for E experts, and selects k of them for each token. There are two
orders:

- ``"top_k_then_softmax"``: softmax over the k largest logits, so that the weights of a token sum to
  1 (Mixtral; equal to GShard's two gates divided by their sum). With k = 1 the weight is always 1
  and has no gradient, so that the router would not be trained. In this case the gradient is that of
  Switch's weight (a straight-through estimator, Bengio et al.).
- ``"softmax_then_top_k"``: the k largest values of the softmax over all E experts (Switch). Their
  sum measures the confidence of the router, and the weight has a gradient also for k = 1.

Routing is computed in float32 for any dtype of the model, because the exponential function
amplifies rounding errors of the logits.

The losses and metrics take ``counted``, bool [...], which is false for padding; None counts all
tokens. If no token is counted, they are 0 and so are their gradients.

References: Bengio et al., "Estimating or Propagating Gradients Through Stochastic Neurons", 2013;
Shazeer et al., "Outrageously Large Neural Networks", 2017; Lepikhin et al., "GShard", 2020; Fedus
et al., "Switch Transformers", 2021; Zoph et al., "ST-MoE", 2022; Jiang et al., "Mixtral of
Experts", 2024.
"""

from typing import Literal, NamedTuple, get_args

import jax
import jax.numpy as jnp

from jdml.kernels.one_hot import one_hot_mask
from jdml.tracing.scopes import BALANCE_SCOPE

Order = Literal["top_k_then_softmax", "softmax_then_top_k"]


class Routing(NamedTuple):
    """The experts selected for each token, with the highest weight first.

    ``experts``: int32 [..., k]; ``weights``: float32 [..., k]; ``logits``: float32 [..., E].
    """

    experts: jax.Array
    weights: jax.Array
    logits: jax.Array


class Balance(NamedTuple):
    """Load-balancing losses and metrics, float32 scalars.

    ``load_balance``, ``importance``, ``router_z``: losses, see the functions of these names;
    ``dropped``: fraction of dropped choices; ``busiest``: number of choices of the most used
    expert, divided by the mean.
    """

    load_balance: jax.Array
    importance: jax.Array
    router_z: jax.Array
    dropped: jax.Array
    busiest: jax.Array


def route(logits: jax.Array, num_choices: int, order: Order = "top_k_then_softmax") -> Routing:
    """Selects ``num_choices`` experts for each token, and computes their weights.

    Args:
      logits: float32 [..., E].
      num_choices: k.
      order: one of the two orders in the module's docstring.

    Raises:
      ValueError: k outside 1 … E, or an unknown order.
    """
    num_experts = logits.shape[-1]
    if not 1 <= num_choices <= num_experts:
        raise ValueError(
            f"expected 1 to {num_experts} choices among {num_experts} experts, got {num_choices}"
        )
    if order not in get_args(Order):
        raise ValueError(f"order must be one of {get_args(Order)}, got {order!r}")
    logits = logits.astype(jnp.float32)
    experts = _largest(logits, num_choices)
    softmax_of_chosen = order == "top_k_then_softmax" and num_choices > 1
    scores = logits if softmax_of_chosen else jax.nn.softmax(logits, axis=-1)
    chosen = one_hot_mask(experts, num_experts)
    weights = jnp.sum(jnp.where(chosen, scores[..., None, :], 0.0), axis=-1)
    if softmax_of_chosen:
        weights = jax.nn.softmax(weights, axis=-1)
    elif order == "top_k_then_softmax":
        # k = 1: the value is 1, and the gradient is that of the expert's probability.
        weights = 1 + (weights - jax.lax.stop_gradient(weights))
    return Routing(experts, weights, logits)


def _largest(logits: jax.Array, number: int) -> jax.Array:
    """Indices of the largest logits, like ``lax.top_k``; of equal ones, the first comes first.

    It takes one maximum after the other, because XLA's partitioner would gather the operand of
    ``top_k`` from all devices.
    """
    # Reserve -inf for experts that are already selected, so that none is selected twice.
    rest = jnp.maximum(jax.lax.stop_gradient(logits), jnp.finfo(jnp.float32).min)
    indices = []
    for _ in range(number):
        best = jnp.argmax(rest, axis=-1).astype(jnp.int32)
        indices.append(best)
        rest = jnp.where(best[..., None] == jnp.arange(logits.shape[-1]), -jnp.inf, rest)
    return jnp.stack(indices, axis=-1)


def load_balance_loss(routing: Routing, counted: jax.Array | None = None) -> jax.Array:
    """``E · Σ_e f_e P_e``, which is 1 if all experts are used equally, and E if only one is used.

    ``f_e`` is the fraction of all choices that select expert e, and ``P_e`` the mean probability of
    expert e over the tokens (softmax over all experts). Only P has a gradient, which reduces the
    probability of overused experts. For k = 1 this is the loss of Switch.
    """
    num_experts = routing.logits.shape[-1]
    probability = _mean_over_tokens(jax.nn.softmax(routing.logits, axis=-1), counted)
    return num_experts * jnp.sum(_fractions(routing, counted) * probability)


def importance_loss(routing: Routing, counted: jax.Array | None = None) -> jax.Array:
    """``Var(I) / mean(I)²`` of the experts' importance ``I_e = Σ_tokens weight_e``.

    It is 0 if all experts are equally important. Only the weights of selected experts have a
    gradient. This is the loss of Shazeer et al.
    """
    importance = _mean_over_tokens(combine_weights(routing), counted)
    mean = jnp.mean(importance)
    return jnp.mean((importance - mean) ** 2) / jnp.where(mean > 0, mean, 1.0) ** 2


def router_z_loss(routing: Routing, counted: jax.Array | None = None) -> jax.Array:
    """Mean over tokens of ``logsumexp(h)²``: keeps the logits small (Zoph et al.)."""
    squares = jax.nn.logsumexp(routing.logits, axis=-1, keepdims=True) ** 2
    return _mean_over_tokens(squares, counted)[0]


@jax.named_scope(BALANCE_SCOPE)
def balance_of(
    routing: Routing, kept: jax.Array | None = None, counted: jax.Array | None = None
) -> Balance:
    """Computes the three losses and the metrics.

    Args:
      routing: the routing of all tokens that contribute to a loss. In a training step these are the
        tokens of one worker, on all of its devices.
      kept: bool [..., k], choices that are not dropped; None for all.
      counted: bool [...], tokens that are not padding; None for all.
    """
    dropped = (
        jnp.zeros(())
        if kept is None
        else jnp.mean(_mean_over_tokens(jnp.logical_not(kept), counted))
    )
    return Balance(
        load_balance_loss(routing, counted),
        importance_loss(routing, counted),
        router_z_loss(routing, counted),
        dropped,
        jnp.max(_fractions(routing, counted)) * routing.logits.shape[-1],
    )


def combine_weights(routing: Routing, kept: jax.Array | None = None) -> jax.Array:
    """The weight of each expert, float32 [..., E]; 0 for experts not selected or not ``kept``."""
    weights = routing.weights if kept is None else jnp.where(kept, routing.weights, 0.0)
    chosen = routing.experts[..., None] == jnp.arange(routing.logits.shape[-1])
    return jnp.sum(jnp.where(chosen, weights[..., None], 0.0), axis=-2)


def _fractions(routing: Routing, counted: jax.Array | None) -> jax.Array:
    chosen = routing.experts[..., None] == jnp.arange(routing.logits.shape[-1])
    return _mean_over_tokens(jnp.mean(chosen, axis=-2, dtype=jnp.float32), counted)


def _mean_over_tokens(x: jax.Array, counted: jax.Array | None) -> jax.Array:
    """[..., n] → float32 [n]."""
    x, tokens = x.astype(jnp.float32), tuple(range(x.ndim - 1))
    if counted is None:
        return jnp.mean(x, axis=tokens)
    total = jnp.sum(jnp.where(counted[..., None], x, 0.0), axis=tokens)
    return total / jnp.maximum(jnp.sum(counted, dtype=jnp.float32), 1.0)
