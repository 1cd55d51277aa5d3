"""Which losses are the mean of the losses of a batch's parts; numbers confirm each verdict."""

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from benchmarks.zoo import ZOO
from jdml.compiler.analysis.batch_splitting.relations import Cause
from jdml.compiler.analysis.trace import trace_graph
from jdml.compiler.gradient_passes.accumulation.averaging_differences import (
    AveragingSetup,
    find_differences,
)
from jdml.compiler.loss_passes.ragged_dot.group import group_ragged_dots
from jdml.sharding.batches.counts import with_count
from jdml.sharding.batches.samples import resolve_sample_dims

B, D = 8, 4
rng = np.random.default_rng(0)
W = rng.normal(size=(D, D)).astype("f4")
BATCH = {
    "x": (rng.normal(size=(2 * B, D)) * np.linspace(0.2, 2, 2 * B)[:, None]).astype("f4"),
    "labels": rng.integers(D, size=2 * B),
    "mask": ((np.arange(2 * B) % 5 < 3) & (np.arange(2 * B) < 12)).astype("f4"),
    "edges": rng.integers(2 * B, size=2 * B),
}


def rows(h):
    return jnp.sum(h**2, -1)


def in_chunks(h, _):
    def add(total, chunk):
        return total + rows(chunk).sum(), None

    return jax.lax.scan(add, 0.0, h.reshape(-1, 2, D))[0] / len(h)


def masked_in_chunks(h, batch):
    def add(sums, chunk):
        errors, mask = chunk
        return (sums[0] + jnp.sum(errors**2 * mask), sums[1] + mask.sum()), None

    (total, count), _ = jax.lax.scan(add, (0.0, 0.0), (h.T, jnp.tile(batch["mask"], (D, 1))))
    return total / jnp.where(count == 0, 1, count)


def in_chunks_of_one_size(h, _):
    chunks = jnp.moveaxis(h.reshape(len(h), -1, len(h) // 4), 2, 0)
    return jax.lax.map(lambda chunk: jnp.sum(chunk**2), chunks).sum() / len(h)


def recurrent(h, _):
    return jnp.mean(jax.lax.scan(lambda state, row: (jnp.tanh(state + row),) * 2, h[0] * 0, h)[1])


def by_expert(h, batch):
    order, sizes = jnp.argsort(batch["labels"]), jnp.bincount(batch["labels"], length=D)
    experts = jnp.arange(D**3.0).reshape(D, D, D) / 64
    return rows(jax.lax.ragged_dot(h[order], experts, sizes)[jnp.argsort(order)] + h).mean()


def by_counting(h, _):
    chosen = jax.nn.one_hot(h.argmax(-1), D, dtype=int)
    sizes = chosen.sum(0)
    places = jnp.sum(chosen * (jnp.cumsum(sizes) - sizes + jnp.cumsum(chosen, 0) - 1), 1)
    return rows(jnp.tanh(jnp.zeros_like(h).at[places].set(h))[places] + h).mean()


def chosen_and_rejected(h, _):
    chosen, rejected = jnp.split(rows(jnp.concatenate([h, jnp.sin(h)])), 2)
    return jax.nn.log_sigmoid(chosen - rejected).mean()


def time_major(h, _):
    merged = jnp.tanh(h.T.reshape(-1))
    return jnp.mean(jnp.cumsum(merged.reshape(D, -1), 0) ** 2)


def batch_norm(h, _):
    layer = nn.BatchNorm(use_running_average=False, use_bias=False, use_scale=False)
    return jnp.tanh(layer.init_with_output(jax.random.key(0), h)[0] + 1).mean()


def normalized(x):
    return (x - x.mean()) / (x.std() + 1e-8)


cross_entropy = optax.softmax_cross_entropy_with_integer_labels
LOSSES = {
    "mean": (lambda h, b: rows(h).mean() + 0.1 * jnp.mean(b["mask"]), None),
    "cross entropy": (lambda h, b: cross_entropy(h, b["labels"]).mean(), None),
    "arange": (lambda h, b: jax.nn.log_softmax(h)[jnp.arange(len(h)), b["labels"]].mean(), None),
    "one hot": (lambda h, b: (h * (0 * h).at[np.arange(len(h)), b["labels"]].set(1)).mean(), None),
    "vmap": (lambda h, b: jax.vmap(lambda row, i: row[i])(h, b["labels"]).mean(), None),
    "weights": (lambda h, b: b["mask"] @ rows(h) / len(h), None),
    "chunks": (in_chunks, None),
    "chunks of one size": (in_chunks_of_one_size, None),
    "map": (lambda h, b: (jax.lax.map(rows, h, batch_size=3) * b["mask"]).mean(), None),
    "slices": (lambda h, b: (rows(h[:4]).sum() + rows(h[4:]).sum()) / len(h), None),
    "experts": (by_expert, None),
    "counting sort": (by_counting, None),
    "edges of a pad": (lambda h, b: jnp.pad(h, ((0, 0), (1, 0)), "edge").mean(), None),
    "preference": (chosen_and_rejected, None),
    "time-major": (time_major, None),
    "guarded size": (lambda h, b: jnp.sum(rows(h)) / jnp.maximum(len(h), 1), None),
    "masked": (
        lambda h, b: jnp.sum(rows(h) * b["mask"]) / jnp.maximum(b["mask"].sum(), 1),
        Cause.COUNT,
    ),
    "least size": (lambda h, b: jnp.sum(rows(h)) / jnp.maximum(len(h), 12), Cause.SUM),
    "at least": (lambda h, b: rows(h).sum() / jnp.maximum(b["mask"].sum(), 4), Cause.STATISTIC),
    "at most": (lambda h, b: rows(h).sum() / jnp.minimum(b["mask"].sum(), 4), Cause.STATISTIC),
    "count plus one": (lambda h, b: rows(h).sum() / (b["mask"].sum() + 1), Cause.SUM),
    "count plus eps": (lambda h, b: rows(h) @ b["mask"] / (b["mask"].sum() + 1e-8), Cause.COUNT),
    "where": (lambda h, b: jnp.mean(rows(h), where=b["mask"] > 0), Cause.COUNT),
    "average": (lambda h, b: jnp.average(rows(h), weights=b["mask"]), Cause.COUNT),
    "shares": (lambda h, b: jnp.sum(b["mask"] / b["mask"].sum() * rows(h)), Cause.COUNT),
    "masked in chunks": (masked_in_chunks, Cause.COUNT),
    "batch norm": (batch_norm, Cause.STATISTIC),
    "advantages": (
        lambda h, b: jnp.mean(normalized(b["x"][:, 0]) * rows(h)),
        Cause.STATISTIC,
    ),
    "root": (lambda h, b: jnp.sqrt(rows(h).mean()), Cause.STATISTIC),
    "dice": (
        lambda h, b: (h[:, 0] * b["mask"]).sum() / (rows(h) + b["mask"]).sum(),
        Cause.STATISTIC,
    ),
    "covariance": (lambda h, b: jnp.sum((h.T @ h / len(h)) ** 2), Cause.STATISTIC),
    "balance": (
        lambda h, b: jnp.sum(jax.nn.one_hot(h.argmax(1), D).mean(0) * jax.nn.softmax(h).mean(0)),
        Cause.STATISTIC,
    ),
    "balance as a dot": (
        lambda h, b: jnp.dot(h.mean(0), jnp.bincount(h.argmax(1), length=D).astype("f4") / len(h)),
        Cause.STATISTIC,
    ),
    "largest": (lambda h, b: rows(h).max(), Cause.STATISTIC),
    "recurrent": (recurrent, Cause.ORDER),
    "contrastive": (
        lambda h, b: jnp.diag(jax.nn.log_softmax(h @ b["x"].T)).mean(),
        Cause.PAIRS,
    ),
    "edges": (lambda h, b: rows(h[b["edges"]] - h).mean(), Cause.INDEX),
    "segments": (
        lambda h, b: rows(jax.ops.segment_sum(h, b["edges"], len(h)) + h).mean(),
        Cause.INDEX,
    ),
    "hardest": (lambda h, b: jax.lax.top_k(rows(h), len(h) // 4)[0].mean(), Cause.ORDER),
    "halves": (
        lambda h, b: rows(h[: len(h) // 2] - h[len(h) // 2 :]).mean(),
        Cause.ORDER,
    ),
}


# These are right, but the proof has no rule for uneven pieces, or for indices that regroup.
UNPROVED = dict.fromkeys(["map", "slices"], Cause.ORDER)
UNPROVED |= dict.fromkeys(["experts", "counting sort", "chunks of one size"], Cause.UNKNOWN)


def find_obstacle(loss, worker_axes=(), count=None):
    part = jax.tree.map(lambda x: x[:B], BATCH)
    found = []

    def full_loss(w, state, batch, key):
        metrics = with_count({}, batch["mask"].sum()) if count else {}
        return loss(batch["x"] @ w, batch), (metrics, state)

    def on_worker():
        setup = AveragingSetup(2, worker_axes)
        found.extend(find_differences(full_loss, (W, None, part, None), [0] * 4, setup))

    jax.vmap(on_worker, axis_name="data", axis_size=2)()
    return found[0].obstacle if found else None


@pytest.mark.parametrize("name", LOSSES)
def test_the_cause_and_the_line_are_found(name):
    loss, cause = LOSSES[name]
    found = find_obstacle(loss, ["data"])
    assert (found and found.cause) == UNPROVED.get(name, cause)
    assert found is None or "test_parts.py:" in str(found)


@pytest.mark.parametrize("name", ["masked", "where", "average", "shares", "masked in chunks"])
def test_a_reported_count_makes_a_masked_mean_right(name):
    def loss(h, batch):
        return LOSSES[name][0](h, batch) + jnp.sum(W**2)

    assert find_obstacle(loss, count=True) is None
    assert find_obstacle(LOSSES["mean"][0], count=True).cause is Cause.PLAIN_MEAN


@pytest.mark.slow
def test_exactly_the_losses_that_mix_differ_from_the_mean_of_their_parts():
    @jax.jit
    def losses(batch):
        return {name: loss(batch["x"] @ W, batch) for name, (loss, _) in LOSSES.items()}

    whole = losses(BATCH)
    halves = [losses(jax.tree.map(lambda x, i=i: x[i : i + B], BATCH)) for i in (0, B)]
    for name, (_, kind) in LOSSES.items():
        is_equal = np.isclose(whole[name], (halves[0][name] + halves[1][name]) / 2, rtol=1e-5)
        assert is_equal == (kind is None), name


def test_a_count_is_found_after_an_operation_without_a_rule():
    def loss(h, batch):
        total = jax.pure_callback(np.sum, jax.ShapeDtypeStruct((), "f4"), h)
        return total / batch["mask"].sum()

    assert find_obstacle(loss).cause is Cause.COUNT
    assert find_obstacle(loss, count=True).cause is Cause.UNKNOWN


def test_a_collective_over_all_parts_makes_a_statistic_that_of_the_whole_batch():
    def centered(h, _):
        return rows(h - jax.lax.pmean(h.mean(0), "data")).mean()

    def contrastive(h, _):
        return jax.nn.logsumexp(h @ jax.lax.all_gather(h, "data", tiled=True).T, 1).mean()

    for loss in (centered, contrastive):
        assert find_obstacle(loss, ["data"]) is None
        assert find_obstacle(loss) is not None


def test_contiguous_parts_keep_groups_of_neighbors():
    def groups(h, _):
        return jax.nn.logsumexp(rows(h).reshape(-1, 2), 1).mean()

    assert find_obstacle(groups, ["data"]) is None
    assert find_obstacle(groups) is not None


@pytest.mark.slow
@pytest.mark.parametrize("name", ZOO)
def test_the_zoo(name):
    model = ZOO[name]()

    def loss(params, state, batch, key):
        return group_ragged_dots(model.loss_fn)(params, batch, key)[0], ({}, state)

    dims = resolve_sample_dims("test", model.batch, model.sample_dims)
    arguments = model.shapes, None, model.batch, jax.random.key(0)
    differences = find_differences(loss, arguments, dims, AveragingSetup(2, ["data"]))
    assert bool(differences) == model.mixes_samples, list(map(str, differences))
    function = jax.grad(lambda p, b: model.loss_fn(p, b, jax.random.key(0))[0])
    graph = trace_graph(function, model.shapes, model.batch, sample_dims=dims).graph
    assert not graph.unknown_nodes
