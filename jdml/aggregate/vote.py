"""Majority voting of several models, over a mesh axis or over a dim of an array."""

from typing import Literal, get_args

import jax
import jax.numpy as jnp

from jdml._checks import check_choice, check_int
from jdml.aggregate.ensemble import Axis, Models, Stacked, gather_models

Ties = Literal["lowest", "outputs", "random", "abstain"]
ABSTAIN = -1
"""The label of a model that does not vote, and the result if there is no winner."""

# Relative tolerance for equal totals: f32 sums depend on the order of the terms.
_TIED = 1e-6


def vote(
    votes: Stacked,
    axis: Axis,
    num_classes: int | None = None,
    weights: jax.Array | None = None,
    ties: Ties = "lowest",
    key: jax.Array | None = None,
) -> jax.Array:
    """The label with the most votes: ``argmax_c sum_k w_k [y_k = c]``.

    Args:
      votes: Labels, integers ``[...]``; or logits, floats ``[..., num_classes]``, where the vote is
        the (first) largest one. With a mesh axis: the votes of this worker's model, inside a
        ``shard_map`` in which the axis is manual. With an int: those of all models, with model k at
        index k of dim ``axis``; or, with ``axis=0``, a list with one array per model. Labels
        outside ``0 .. num_classes - 1`` and logits with a NaN do not count.
      axis: A mesh axis, a tuple of them, or an int.
      num_classes: Number of labels; required for labels, not for logits.
      weights: Weights of the models' votes, >= 0, not all zero. With a mesh axis this worker's
        weight, a scalar; with an int one per model, ``[num_models]``. Equal by default.
      ties: The winner if several labels have the most votes (totals that differ by less than 1e-6
        of the total weight are equal). ``"lowest"``: the smallest of these labels. ``"outputs"``:
        the one with the largest weighted mean probability, then the smallest; needs logits.
        ``"random"``: a random one, drawn with ``key``. ``"abstain"``: -1.
      key: PRNG key for ``ties="random"``, the same on every worker.

    Returns:
      int32 ``[...]``; -1 where no model voted. The same on every worker.

    Raises:
      ValueError: the models' votes differ in shape, an argument is missing or invalid, or the axis
        is not bound.

    Bytes each of K workers sends, d votes among C labels: one f32 all-reduce of ``d C`` totals,
    ``2 (K-1)/K 4 d C``; twice that with ``ties="outputs"``; and one of a single number with
    weights.

    Reference: Hansen & Salamon, "Neural Network Ensembles", 1990 (plurality); Littlestone &
    Warmuth, "The Weighted Majority Algorithm", 1994.
    """
    check_choice("vote", "ties", ties, get_args(Ties))
    if ties == "random" and key is None:
        raise ValueError(
            "vote(ties='random') draws random numbers: pass key=jax.random.key(...), the same on "
            "every worker."
        )
    models = gather_models(votes, axis, "vote")
    ballots = _ballots(models, num_classes, ties)
    total_weight: jax.Array | int = models.number
    if weights is not None:
        w = models.weights(weights, ballots, "vote")
        ballots = w * ballots
        total_weight = models.sum(w)[..., 0] if ties == "outputs" else models.sum(w)
    totals = models.sum(ballots)
    tally, probability = (totals[..., 0], totals[..., 1]) if ties == "outputs" else (totals, None)

    top_tally = jnp.max(tally, axis=-1, keepdims=True)
    leads = top_tally - tally <= _TIED * total_weight
    if ties == "abstain":
        is_unique = jnp.sum(leads, axis=-1) == 1
        winner = jnp.where(is_unique, jnp.argmax(leads, axis=-1), ABSTAIN)
    elif ties == "random":
        assert key is not None
        draws = jax.random.uniform(key, leads.shape, minval=1.0, maxval=2.0)
        winner = jnp.argmax(jnp.where(leads, draws, 0), axis=-1)
    elif probability is not None:
        winner = jnp.argmax(jnp.where(leads, probability, -1), axis=-1)
    else:
        winner = jnp.argmax(leads, axis=-1)  # the first label with the most votes
    return jnp.where(top_tally[..., 0] > 0, winner, ABSTAIN).astype(jnp.int32)


def _ballots(models: Models, num_classes: int | None, ties: Ties) -> jax.Array:
    """One-hot votes, f32 ``[..., C]``; with ``ties="outputs"`` ``[..., C, 2]``.

    The second entry of the last dim is then the model's probability of the label.
    """
    values = models.values
    if jnp.issubdtype(values.dtype, jnp.floating):
        models.check_classes("vote (of logits)")
        if num_classes is not None and num_classes != values.shape[-1]:
            raise ValueError(
                f"vote: num_classes={num_classes}, but the logits have {values.shape[-1]} classes "
                f"(shape {values.shape}). Leave num_classes out, or pass labels."
            )
        labels = jnp.argmax(values, axis=-1)
        valid = ~jnp.any(jnp.isnan(values), axis=-1, keepdims=True)
        ballots = jnp.where(valid, jax.nn.one_hot(labels, values.shape[-1], dtype=jnp.float32), 0)
        if ties != "outputs":
            return ballots
        probabilities = jax.nn.softmax(values.astype(jnp.float32), axis=-1)
        return jnp.stack([ballots, jnp.where(valid, probabilities, 0)], axis=-1)
    if not jnp.issubdtype(values.dtype, jnp.integer):
        raise ValueError(
            f"vote: votes have dtype {values.dtype}; expected integers (labels) or floats (logits)."
        )
    if ties == "outputs":
        raise ValueError("vote(ties='outputs') needs the models' logits, but got labels.")
    check_int("vote", "num_classes", num_classes, hint="labels need the number of classes")
    assert num_classes is not None
    return jax.nn.one_hot(values, num_classes, dtype=jnp.float32)
