"""An evaluation gives the results of one batch with all examples, however they are batched."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import jdml
from jdml.models import Transformer, TransformerConfig, training_loss
from jdml.sharding import Rules, constrain, make_mesh, presets
from jdml.sharding.batches.counts import split_count
from jdml.train import make_evaluate, metric_totals

RNG = np.random.default_rng(0)
# The batches differ in their scales and in their shares of padding.
DATA = {
    "x": np.float32(RNG.normal(size=(13, 4, 3)) * np.arange(1, 14)[:, None, None] / 4),
    "label": RNG.integers(3, size=(13, 4), dtype=np.int32),
    "mask": np.float32(RNG.random((13, 4)) < np.linspace(0.2, 1, 13)[:, None]),
}
WEIGHTS = np.float32(RNG.normal(size=(3, 3)))


def cut(*ends, data=DATA):
    starts = (0, *ends[:-1])
    return [jax.tree.map(lambda x, s=slice(*x): x[s], data) for x in zip(starts, ends, strict=True)]


def evaluate(loss_fn, batches, weights=WEIGHTS, **options):
    mesh = make_mesh({"data": 2}, devices=jax.devices()[:2])
    run = make_evaluate(lambda w, x, key: loss_fn(w, x), mesh, prefix="", **options)
    return run(weights, batches)


def assert_as_for_all_examples(found, loss_fn, data=DATA):
    loss, metrics = jax.jit(loss_fn)(WEIGHTS, data)
    metrics, _ = split_count(metrics)
    assert found.keys() == {"loss", *metrics}
    for name, value in {"loss": loss, **metrics}.items():
        # The sums are added in another order, in float32.
        np.testing.assert_allclose(found[name], value, rtol=2e-5, err_msg=name)


def compute_losses(w, batch):
    return optax.softmax_cross_entropy_with_integer_labels(batch["x"] @ w, batch["label"])


def with_sums(w, batch):
    losses, mask, label = compute_losses(w, batch), batch["mask"], batch["label"]
    guess = (batch["x"] @ w).argmax(-1)
    loss = (losses * mask).sum() / jnp.maximum(mask.sum(), 1)
    confusion = jnp.zeros((3, 3), int).at[label, guess].add(1)
    hits = ((guess == 0) & (label == 0)).sum()
    return loss + 0.1 * (w**2).sum(), {
        "perplexity": jnp.exp(loss),
        "root": jnp.sqrt((losses**2).mean()),
        "where": losses.mean(where=mask > 0),
        "size": len(losses),
        "chance": confusion.sum(0) @ confusion.sum(1) / losses.size**2,
        "per_length": losses.sum() / len(losses),
        "by_position": (losses * mask).sum(0) / mask.sum(0).clip(1),
        "worst": losses.max(),
        "range": losses.max() - losses.min(),
        "any": (losses > 12).any(),
        "correct": (guess == label).sum(),
        "tokens": mask.sum(),
        "confusion": confusion,
        "recall": (jnp.diag(confusion) / confusion.sum(1).clip(1)).mean(),
        "dice": (2 * hits + 1) / ((guess == 0).sum() + (label == 0).sum() + 1),
        "norm": jnp.linalg.norm(w),
    }


def compute_auc(scores, labels, mask=1):
    pairs = (labels * mask)[:, None] * ((1 - labels) * mask)
    return (pairs * (scores[:, None] > scores)).sum() / pairs.sum().clip(1)


def with_feedback(w, batch):
    losses, mask = compute_losses(w, batch), batch["mask"]
    x, y = batch["x"][..., 0] + 1000, (batch["x"] @ w)[..., 0] + 1000

    def add_position(total, position):
        return total + (compute_losses(w, position) * position["mask"]).sum(), None

    by_position = jax.tree.map(lambda x: x.swapaxes(0, 1), batch | {"mask": mask / mask.sum()})
    return (losses * (mask / mask.sum())).sum(), {
        "std": (batch["x"] @ w).std((0, 1)),
        "masked": losses.var(ddof=1, where=mask > 0),
        "r2": 1 - ((x - y) ** 2).sum() / ((x - x.mean()) ** 2).sum(),
        "above_mean": (losses > losses.mean()).mean(),
        "in_chunks": jax.lax.scan(jax.checkpoint(add_position), 0.0, by_position)[0],
    }


def with_statistics(w, batch):
    losses, mask = compute_losses(w, batch), batch["mask"]
    return (((losses - losses.mean()) / losses.std()) ** 3).mean(), {
        "deviation": jnp.median(abs(losses - losses.mean())),
        "correlation": jnp.corrcoef(losses.ravel(), mask.ravel())[0, 1],
        "by_root": jnp.linalg.norm(losses) / np.sqrt(losses.size),
        "guarded": jax.lax.cond(
            mask[:, 0].any(),
            lambda: (compute_losses(w, batch) * mask)[:, 0].sum() / mask[:, 0].sum(),
            lambda: 0.0,
        ),
    }


def with_ranks(w, batch):
    losses, mask = compute_losses(w, batch), batch["mask"]
    scores, labels = losses.ravel(), mask.ravel()
    hits = labels[jnp.argsort(-scores)]
    metrics = {
        "auc": compute_auc(scores, labels),
        "precision": (hits * hits.cumsum() / np.arange(1, hits.size + 1)).sum() / hits.sum(),
        "percentiles": jnp.nanpercentile(jnp.where(mask, losses, jnp.nan), jnp.array([5, 95])),
        "with_weights": jnp.median(batch["x"][:, 0], 0) @ w @ np.float32([1, 2, 3]),
        "top": jax.lax.top_k(scores, scores.size // 4)[0].mean(),
        "positions": (losses[:, 0] * jnp.arange(len(losses))).mean(),
        "callback": jax.pure_callback(np.ptp, jax.ShapeDtypeStruct((), jnp.float32), losses),
    }
    return jnp.median(losses), jdml.with_count(metrics, mask.sum())


def contrastive(w, batch):
    """The two views of an example are half a batch apart, as in SimCLR."""
    z = jnp.concatenate([batch["x"][:, 0], batch["x"][:, 1]]) @ w
    rows = jnp.arange(len(z))
    return -jax.nn.log_softmax(z @ z.T / 10)[rows, (rows + len(z) // 2) % len(z)].mean(), {}


def with_loops(w, batch):
    def add_position(totals, position):
        losses = jax.checkpoint(compute_losses)(w, position)
        total, worst = totals
        totals = total + (losses * position["mask"]).sum(), jnp.maximum(worst, losses.max())
        return totals, losses.mean()

    def add_example(total, example):
        return total + compute_losses(w, example).sum(), None

    by_position = jax.tree.map(lambda x: x.swapaxes(0, 1), batch)
    (total, worst), means = jax.lax.scan(add_position, (0.0, -jnp.inf), by_position)
    by_example, _ = jax.lax.scan(add_example, 0.0, batch)
    metrics = {"worst": worst, "root": jnp.sqrt(means.mean())}
    return total / batch["mask"].sum(), metrics | {"scanned": jnp.log(by_example / len(batch["x"]))}


@pytest.mark.quick("with_sums-ends0")
@pytest.mark.parametrize("ends", [(8, 13), (6, 12, 13)])
@pytest.mark.parametrize(
    "loss_fn", [with_sums, with_statistics, with_ranks, contrastive, with_loops]
)
def test_results_are_those_of_all_examples(loss_fn, ends):
    assert_as_for_all_examples(evaluate(loss_fn, cut(*ends)), loss_fn)


@pytest.mark.slow
@pytest.mark.parametrize("length", [2, 4])
def test_a_variance_keeps_no_examples_whatever_their_lengths(length, monkeypatch):
    monkeypatch.setattr(metric_totals, "MAX_COLLECTED_BYTES", 0)
    batches = cut(6, 12, 13)
    batches[0] = jax.tree.map(lambda x: x[:, :length], batches[0])
    tokens = jax.tree.map(lambda *xs: np.concatenate([*map(np.concatenate, xs)])[None], *batches)
    assert_as_for_all_examples(evaluate(with_feedback, batches), with_feedback, tokens)


def test_a_second_pass_needs_the_same_number_of_examples():
    class Loader:
        batches = iter([np.ones(2), np.zeros(2)])

        def __iter__(self):
            return self.batches

    with pytest.raises(ValueError, match=r"second pass.*Pass a list"):
        evaluate(lambda w, x: (x.std(), {}), Loader())


@pytest.mark.slow
def test_an_iterator_may_reuse_its_buffers():
    def reuse_buffers():
        buffers = jax.tree.map(np.copy, cut(4)[0])
        for batch in cut(4, 8, 12):
            jax.tree.map(np.copyto, buffers, batch)
            yield buffers

    def loss_fn(w, batch):
        return jnp.median(batch["x"]), {"std": batch["x"].std()}

    assert_as_for_all_examples(evaluate(loss_fn, reuse_buffers()), loss_fn, cut(12)[0])


@pytest.mark.slow
def test_batches_may_have_different_lengths():
    def loss_fn(w, batch):
        losses, mask = compute_losses(w, batch), batch["mask"]
        return jnp.exp((losses * mask).sum(0).sum() / mask.sum()), {}

    data = DATA | {
        "mask": DATA["mask"] * np.float32(np.arange(4) < np.r_[[2] * 8, [4] * 5][:, None])
    }
    first, second = cut(8, 13, data=data)
    first = jax.tree.map(lambda x: x[:, :2], first)
    assert_as_for_all_examples(evaluate(loss_fn, [first, second]), loss_fn, data)


@pytest.mark.slow
def test_a_median_is_averaged_only_if_its_inputs_have_different_lengths(caplog):
    batches = [np.float32([[1, 3], [9, 9]]), np.float32([[0, 0, 0], [4, 4, 7]])]
    found = evaluate(lambda w, x: (jnp.median(x.mean(1)), {"tokens": jnp.median(x)}), batches)
    assert found == {"loss": 3.5, "tokens": (6 + 2) / 2}
    assert "takes the mean over the batches for tokens," in caplog.text


@pytest.mark.slow
def test_padding_stays_out_if_each_batch_gives_its_number_of_rows():
    def loss_fn(w, batch):
        is_valid = jnp.arange(len(batch["y"])) < batch["rows"]
        scores = constrain(batch["scores"], "batch")
        return compute_auc(scores, batch["y"], is_valid), {}

    batches = [
        {"scores": np.float32([1, 4, 9]), "y": np.float32([0, 1, 0]), "rows": np.int32(2)},
        {"scores": np.float32([2, 3, 5]), "y": np.float32([1, 0, 1]), "rows": np.int32(3)},
    ]
    dims = {"scores": 0, "y": 0, "rows": None}
    found = evaluate(loss_fn, batches, sample_dims=dims, rules=Rules(batch="data"))
    assert found["loss"] == pytest.approx(5 / 6)


@pytest.mark.slow
def test_the_indices_of_a_graph_hold_in_their_own_batch():
    def loss_fn(w, batch):
        nodes, owners, labels = batch
        return compute_auc(jax.ops.segment_sum(nodes, owners, len(labels)), labels), {}

    first = np.float32([1, 1, 3, 4]), np.int32([0, 0, 1, 1]), np.float32([0, 1])
    second = np.float32([1, 0, 0, 5]), np.int32([0, 0, 0, 1]), np.float32([1, 0])
    assert evaluate(loss_fn, [first, second])["loss"] == 0.5


def test_too_many_values_raise_before_all_batches_are_read(monkeypatch):
    monkeypatch.setattr(metric_totals, "MAX_COLLECTED_BYTES", 100)
    batches = iter([np.ones(8, np.float32)] * 9)
    with pytest.raises(ValueError, match=r"'first' combines all examples.*fewer examples"):
        evaluate(lambda w, x: (x.mean(), {"first": x[0]}), batches)
    assert len(list(batches)) == 5


@pytest.mark.slow
def test_too_many_pairs_raise_before_they_are_stored(monkeypatch):
    monkeypatch.setattr(metric_totals, "host_memory", lambda: 10**6)
    with pytest.raises(ValueError, match=r"'loss' combines all examples.*all pairs"):
        evaluate(contrastive, cut(8) * 100)


@pytest.mark.slow
def test_a_contrastive_loss_in_groups_has_the_value_of_its_batches(monkeypatch):
    def in_groups(w, batch):
        groups = {"x": batch["x"].reshape(-1, 4, 4, 3)}
        return jax.vmap(contrastive, (None, 0))(w, groups)[0].mean(), {}

    monkeypatch.setattr(metric_totals, "MAX_COLLECTED_BYTES", 0)
    expected = np.mean([contrastive(WEIGHTS, batch)[0] for batch in cut(4, 8, 12)])
    assert evaluate(in_groups, cut(4, 8, 12))["loss"] == pytest.approx(expected, rel=2e-5)


def summed(w, batch):
    total = compute_losses(w, batch).sum()
    return total + (w**2).sum(), {"data_term": total, "per_full_batch": batch["mask"].sum() / 8}


def with_batch_norm(w, batch):
    z = batch["x"][:, 0] @ w
    return jnp.tanh((z - z.mean(0)) / z.std(0) @ w).max(1).mean(), {}


def for_two_sizes(w, batch):
    assert len(batch["x"]) in (8, 5)
    return jnp.median(batch["x"]), {}


@pytest.mark.slow
@pytest.mark.parametrize("loss_fn", [summed, with_batch_norm, for_two_sizes])
def test_what_belongs_to_a_batch_is_the_mean_over_the_batches(loss_fn):
    found = evaluate(loss_fn, cut(8, 13))
    first, second = (jax.jit(loss_fn)(WEIGHTS, batch) for batch in cut(8, 13))
    loss, metrics = jax.tree.map(lambda a, b: (8 * a + 5 * b) / 13, first, second)
    for name, value in {"loss": loss, **metrics}.items():
        np.testing.assert_allclose(found[name], value, rtol=2e-5, err_msg=name)


@pytest.mark.slow
def test_the_auxiliary_loss_of_scanned_layers_is_averaged_beside_an_exact_masked_mean():
    def loss_fn(w, x):
        y, balance = jax.lax.scan(lambda x, w: (x @ w, x.mean() ** 2), x, w)
        return y.sum() / (y > 0).sum() + balance.sum(), {}

    batches = [np.float32([[6], [0]]), np.float32([[1], [1]])]
    found = evaluate(loss_fn, batches, np.ones((1, 1, 1), np.float32))
    assert found["loss"] == pytest.approx(8 / 3 + (9 + 1) / 2)


@pytest.mark.slow
def test_the_statistics_of_experts_are_not_named_as_averaged(caplog):
    config = TransformerConfig(vocab_size=8, embed_dim=8, num_layers=2, head_dim=4, num_experts=4)
    graphdef, params = nnx.split(Transformer(config, rngs=nnx.Rngs(0)))
    batches = list(RNG.integers(8, size=(2, 2, 4), dtype=np.int32))

    def loss_fn(w, x):
        return training_loss(nnx.merge(graphdef, w), x, x)

    found = evaluate(loss_fn, batches, params, rules=presets.data_parallel())
    assert found["experts.busiest"] >= 1
    assert "takes the mean" not in caplog.text


def test_examples_of_different_lengths_count_once_unless_the_loss_counts_their_elements():
    batches = [np.ones((2, 1)), np.zeros((2, 3))]
    assert evaluate(lambda w, x: (x.mean(), {"one": 1.0}), batches) == {"loss": 0.5, "one": 1}
    found = evaluate(lambda w, x: (x.mean(), jdml.with_count({}, x.size)), batches)
    assert found == {"loss": 0.25}


def test_a_batch_may_have_the_size_of_another_dim():
    def loss_fn(w, x):
        return jnp.exp(x[:, 0].mean()), {"worst": x.max(0).mean()}

    found = evaluate(loss_fn, [np.zeros((2, 4)), np.ones((4, 4))])
    assert found == pytest.approx({"loss": np.exp(4 / 6), "worst": 1})


def test_each_mean_of_a_graph_has_its_own_weights():
    graphs = [(np.ones(4), np.ones(8)), (np.zeros(8), np.zeros(4))]
    found = evaluate(lambda w, x: (x[0].mean(), {"edges": x[1].mean()}), graphs)
    assert found == pytest.approx({"loss": 1 / 3, "edges": 2 / 3})
    with pytest.raises(ValueError, match=r"'loss' must be averaged.*with_count"):
        evaluate(lambda w, x: (x[0].sum() + x[1].sum(), {}), graphs)


def test_an_array_that_keeps_its_size_does_not_decide_the_weights():
    batches = [{"y": np.ones(4), "land": np.ones(3)}, {"y": np.zeros(2), "land": np.ones(3)}]
    found = evaluate(lambda w, x: ((x["y"][:, None] * x["land"]).mean(), {}), batches)
    assert found["loss"] == pytest.approx(4 / 6)


def test_totals_may_exceed_the_types_of_one_batch():
    def loss_fn(w, x):
        halves, large = x.astype(jnp.float16), x.astype(jnp.int32) * 2**15
        return halves.sum() / (halves > 0).sum().astype(jnp.float16), {
            "count": large.sum(),
            "ratio": large.sum().clip(1) / (x > 0).sum(),
        }

    found = evaluate(loss_fn, [np.full(2, 2**14, np.float32)] * 4)
    assert found == {"loss": 2**14, "count": 2**32, "ratio": 2**29}


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [{"mesh": {"data": 2, "fsdp": 2}}, {"accumulate": 2, "mesh": {"data": 2}}],
)
def test_the_trainer_evaluates_and_validates_all_examples_together(options, tmp_path):
    def loss_fn(w, batch):
        loss, metrics = with_sums(w, batch)
        return loss, {name: metrics[name] for name in ("root", "worst", "correct")} | {
            "auc": compute_auc(compute_losses(w, batch)[:, 0], batch["mask"][:, 0]),
            "std": compute_losses(w, batch).std(),
        }

    class Model(nnx.Module):
        def __init__(self):
            self.kernel = nnx.Param(jnp.asarray(WEIGHTS))

    batches = cut(8, 13)
    trainer = jdml.Trainer(
        Model, lambda m, x: loss_fn(m.kernel[...], x), optax.sgd(0.0), batches[0], **options
    )
    assert_as_for_all_examples(trainer.evaluate(iter(batches)), loss_fn)
    row = trainer.fit(batches[:1], tmp_path, 1, validation=batches, plot=False).rows[-1]
    validated = {name[4:]: x for name, x in row.items() if name.startswith("val_")}
    assert_as_for_all_examples(validated, loss_fn)


@pytest.mark.slow
def test_early_stopping_follows_the_auc_of_validation_data_that_is_sorted_by_class(tmp_path):
    def loss_fn(w, batch):
        x, labels = batch
        return ((w - np.float32([1, 8])) ** 2).sum(), {"auc": compute_auc(x @ w, labels)}

    # Each batch has one class. The AUC peaks at step 2, while the loss keeps falling.
    negatives = np.float32([[0, 0], [0, 0]]), np.zeros(2, np.float32)
    positives = np.float32([[-1, 1], [2, -1]]), np.ones(2, np.float32)
    weights = np.float32([1, 0])
    trainer = jdml.Trainer(weights, loss_fn, optax.sgd(0.05), negatives, mesh={"data": 2})
    options = {"best": "val_auc", "best_mode": "max", "patience": 2, "eval_every": 1, "plot": False}
    result = trainer.fit([negatives], tmp_path, 20, validation=[negatives, positives], **options)
    assert [row["val_auc"] for row in result.rows if "val_auc" in row] == [0.5, 1, 0.5, 0.5]
    assert trainer.evaluate([negatives, positives])["auc"] == 1
