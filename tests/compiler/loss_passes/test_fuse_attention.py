"""``fuse_attention`` replaces what is attention, with the same numbers, and leaves the rest."""

import functools
import inspect

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import linen, nnx
from flax.linen import fp8_ops

from jdml.compiler.loss_passes.attention.report import FusionObstacle
from jdml.rewrite import explain_attention, fuse_attention
from jdml.tracing.primitives import get_primitive_name
from jdml.tracing.walk import walk_equations
from tests.support.random_weights import normal

# As many samples as heads and as many queries as keys, so that a confusion of dims would not fail.
SHAPE = (2, 8, 2, 8)
X = np.asarray(normal(0, (3, *SHAPE)))
TRIL = np.tril(np.ones((8, 8), bool))


def textbook(q, k, v, logits=lambda x: x, softmax=jax.nn.softmax, weights=lambda x: x, **options):
    scores = logits(jnp.einsum("bqhd,bkhd->bhqk", q, k, **options) / jnp.sqrt(q.shape[-1]))
    return jnp.einsum("bhqk,bkhd->bqhd", weights(softmax(scores)), v)


def loss_of(attend):
    return lambda x: jnp.sum(jnp.sin(attend(*x).astype("float32")) * X[0])


def num_kernels(function, *args):
    return sum(
        get_primitive_name(x) == "jdml_kernel"
        for x in walk_equations(jax.make_jaxpr(function)(*args))
    )


def assert_same(loss, *args):
    """Compares fused and unfused results, allowing for reordered float32 sums of tens of terms."""
    both = jax.jit(
        lambda *args: [jax.value_and_grad(f)(*args) for f in (fuse_attention(loss), loss)]
    )
    jax.tree.map(functools.partial(np.testing.assert_allclose, atol=2e-5, rtol=2e-5), *both(*args))


def grouped(function, **options):
    return lambda q, k, v: function(jnp.tile(q, (1, 1, 2, 1)), k, v, **options)[:, :, 1:3]


def in_scan(q, k, v):
    mask = jnp.tril(jnp.ones((16, 16)))[:8, :8]

    @jax.checkpoint
    def layer(q, mask):
        return jax.jit(nnx.dot_product_attention)(q, k, v, mask=mask)

    return jax.lax.scan(lambda q, _: (layer(q, mask), None), q, length=3)[0]


LIBRARIES = {
    "jax": jax.nn.dot_product_attention,
    "jax-causal-grouped": grouped(jax.nn.dot_product_attention, is_causal=True),
    "jax-vmap": jax.vmap(functools.partial(jax.nn.dot_product_attention, is_causal=True)),
    "nnx-grouped": grouped(nnx.dot_product_attention, dropout_rate=0.1, deterministic=True),
    "nnx-causal": functools.partial(nnx.dot_product_attention, is_causal=True),
    "linen-causal": lambda q, k, v: linen.dot_product_attention(
        q, k, v, mask=linen.make_causal_mask(q[:, :, 0, 0])
    ),
    "head-mask": lambda *x: textbook(
        *x, weights=lambda p: jnp.einsum("bhqk,h->bhqk", p, jnp.ones(p.shape[1], p.dtype))
    ),
    "scan": in_scan,
    "cond": lambda *x: jax.lax.cond(x[0].sum() > 0, textbook, lambda q, k, v: q, *x),
}


@pytest.mark.quick("jax-causal-grouped", "linen-causal", "scan")
@pytest.mark.parametrize("name", LIBRARIES)
def test_the_libraries_attention_is_replaced(name):
    report = explain_attention(loss_of(LIBRARIES[name]), X.astype(jnp.bfloat16))
    assert not report.kept
    (site,) = report.replaced
    assert site.calls == (3 if name == "scan" else 1)
    assert site.line.startswith(__file__)


@pytest.mark.quick("jax-causal-grouped")
@pytest.mark.parametrize(
    "name", ["jax-causal-grouped", "jax-vmap", "nnx-grouped", "head-mask", "scan"]
)
def test_the_libraries_attention_keeps_its_numbers(name):
    assert_same(loss_of(LIBRARIES[name]), X)


def test_a_scanned_layer_may_have_a_rule_with_static_arguments():
    def layer(q, _):
        scale, history = jnp.ones(1), jnp.zeros(4)
        return textbook(fp8_ops.in_qdq(q.dtype, jnp.float8_e4m3fn, q, scale, history), q, q), None

    assert num_kernels(fuse_attention(lambda q: jax.lax.scan(layer, q, length=2)[0]), X[0]) == 1


def differentiate_in_other_ways(loss):
    """Differentiates by a factor for each of the queries, keys and values."""

    def scaled(factors):
        return loss(factors[:, None, None, None, None] * jnp.tile(X, (1, 1, 9, 1, 1)))

    point = (np.ones(3, np.float32),)
    direction = (np.float32([1, -2, 0.5]),)
    _, (slope, curvature) = jax.jvp(lambda x: (scaled(x), jax.grad(scaled)(x)), point, direction)
    return jnp.append(curvature, slope)


@pytest.mark.slow
@pytest.mark.parametrize("has_bias", [True, False])
def test_forward_mode_and_second_derivatives_keep_their_numbers(has_bias):
    is_visible = np.tri(72, k=-1, dtype=bool)  # two blocks of queries, and the first sees no key

    def loss(x):
        bias = x[0, 0, :, 0, :1] * x[1, 0, :, 0, 0] if has_bias else 0

        def logits(scores):
            return jnp.where(is_visible, 2 * jnp.tanh(scores / 2) + bias, -1e9)

        return jnp.sin(jax.jit(lambda x: textbook(*x, logits))(x)).mean()

    assert num_kernels(fuse_attention(loss), np.tile(X, (1, 1, 9, 1, 1))) == 1
    got, wanted = (
        jax.jit(differentiate_in_other_ways, static_argnums=0)(f)
        for f in (fuse_attention(loss), loss)
    )
    # Reordered float32 sums, in a mean of values of size 1.
    np.testing.assert_allclose(got, wanted, atol=2e-6)


def drawn_attention(seed):
    """Attention whose layout, mask, softmax and surroundings come from the seed."""
    random = np.random.default_rng(seed)

    def order(letters):
        return "".join(random.permutation(list(letters)))

    def pick(*choices):
        return choices[random.integers(len(choices))]

    shared = pick("bh", "b")  # with "b" all heads have the same keys
    of_q, of_k, of_v, of_scores = map(order, ("bqhd", shared + "kd", shared + "kd", "bhqk"))
    rows, keys = of_scores.index("q"), of_scores.index("k")
    mask = np.expand_dims(
        TRIL if rows < keys else TRIL.T, [i for i in range(4) if i not in (rows, keys)]
    )
    masked = pick(
        lambda x: x,
        lambda x: jnp.where(mask, x, -jnp.inf),
        lambda x: jnp.where(jnp.logical_not(mask), jnp.finfo(x.dtype).min, x),
        lambda x: x - 1e9 * (1 - jnp.float32(mask)),
    )

    def by_hand(x, axis):
        exponentials = jnp.exp(x - x.max(axis, keepdims=True))
        return exponentials / exponentials.sum(axis, keepdims=True)

    def mapped(x, axis):  # JAX hides the transposes of a vmap inside the softmax
        over = int(axis == 0) + 2 * (axis == 1)
        return jax.vmap(lambda x: jax.nn.softmax(x, axis - (over < axis)), over, over)(x)

    softmax, scale = pick(jax.nn.softmax, by_hand, mapped), random.uniform(0.2, 0.6)
    around = pick(lambda f: f, jax.jit, jax.checkpoint)

    def attend(q, k, v):
        k, v = (jnp.einsum(f"bkhd->{to}", x) for x, to in ((k, of_k), (v, of_v)))
        scores = jnp.einsum(f"{of_q},{of_k}->{of_scores}", jnp.einsum(f"bqhd->{of_q}", q), k)
        return jnp.einsum(f"{of_v},{of_scores}->bqhd", v, softmax(masked(scores) * scale, keys))

    return around(attend)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_drawn_attention_is_replaced_and_keeps_its_numbers(seed):
    loss = loss_of(drawn_attention(seed))
    assert num_kernels(fuse_attention(loss), X) == 1
    assert_same(loss, X)


def with_options(**options):
    return functools.partial(textbook, **options)


def hiding(mask, fill=-1e30):
    return with_options(logits=lambda x: jnp.where(mask, x, fill))


def returning_weights(q, k, v):
    kept = []
    output = textbook(q, k, v, weights=lambda x: kept.append(x) or x)
    return output + jnp.square(kept[0]).sum()


def without_a_maximum(x):
    return (exponentials := jnp.exp(x)) / exponentials.sum(-1, keepdims=True)


@jax.custom_jvp
def _softmax(x):
    return jax.nn.softmax(x)


@_softmax.defjvp
def _softmax_jvp(primals, tangents):
    return _softmax(*primals), tangents[0]


def summed_along_the_wrong_dim(x):
    return (exponentials := jnp.exp(x)) / exponentials.sum(-1)[:, :, None, :]


def summing_other_logits(x):
    exp = jax.jit(lambda x: jnp.exp(x))
    return exp(x) / exp(2 * x).sum(-1, keepdims=True)


KEEP = np.random.default_rng(0).random((8, 8)) < 0.8


def under_jvp(attend):
    return lambda *x: sum(jax.jvp(attend, x, x))


NEAR_MISSES = {
    "returned": (returning_weights, FusionObstacle.USED_ELSEWHERE),
    "printed": (
        with_options(weights=lambda x: jax.debug.print("{}", x) or x),
        FusionObstacle.USED_ELSEWHERE,
    ),
    "masked-head": (
        with_options(weights=lambda p: jnp.einsum("bhqk,h->bhqk", p, jnp.eye(p.shape[1])[0])),
        FusionObstacle.DROPOUT,
    ),
    "over-queries": (
        with_options(softmax=lambda x: jax.nn.softmax(x, -2)),
        FusionObstacle.SOFTMAX_DIM,
    ),
    "transposed": (with_options(weights=lambda x: x.mT), FusionObstacle.SOFTMAX_DIM),
    "wrong-dim": (with_options(softmax=summed_along_the_wrong_dim), FusionObstacle.OTHER),
    "other-logits": (with_options(softmax=summing_other_logits), FusionObstacle.OTHER),
    "dropout": (
        with_options(weights=lambda x: jnp.where(KEEP, x / 0.8, 0)),
        FusionObstacle.DROPOUT,
    ),
    "soft-cap": (
        with_options(logits=lambda x: 5 * jnp.tanh(jnp.where(TRIL, x, -1e9) / 5)),
        FusionObstacle.SOFT_CAP,
    ),
    "no-gradient": (with_options(logits=jax.lax.stop_gradient), FusionObstacle.OTHER),
    "own-derivative": (with_options(softmax=_softmax), FusionObstacle.CUSTOM_DERIVATIVE),
    "negative-scale": (
        with_options(logits=lambda x: jnp.where(TRIL, x, -1e9) * -1),
        FusionObstacle.OTHER,
    ),
    "scale-by-head": (
        with_options(logits=lambda x: x * np.float32([[[1]], [[2]]])),
        FusionObstacle.OTHER,
    ),
    "shift-before-cap": (
        with_options(logits=lambda x: jnp.tanh(x - x.max(-1, keepdims=True))),
        FusionObstacle.SOFT_CAP,
    ),
    "weak-mask": (hiding(TRIL, -20.0), FusionObstacle.WEAK_MASK),
    "two-matmuls": (
        lambda q, k, v: textbook(q, k, v, lambda x: x + jnp.einsum("bqhd,bkhd->bhqk", q, v)),
        FusionObstacle.SECOND_SCORES,
    ),
    "mask-of-scores": (
        with_options(logits=lambda x: jnp.where(x > 0, x, -1e9)),
        FusionObstacle.OTHER,
    ),
    "zeroed-weights": (
        with_options(weights=lambda x: jnp.where(KEEP, x, 0)),
        FusionObstacle.DROPOUT,
    ),
    "empty-row-underflows": (
        functools.partial(hiding(np.tril(TRIL, -1)), softmax=without_a_maximum),
        FusionObstacle.OTHER,
    ),
    "precision": (with_options(precision="F32_F32_F32"), FusionObstacle.PRECISION),
    "narrow-values": (lambda q, k, v: textbook(q, k, v[..., :1]) + q, FusionObstacle.OTHER),
    "jvp": (under_jvp(textbook), FusionObstacle.DIFFERENTIATED),
    "jvp-of-scan": (under_jvp(in_scan), FusionObstacle.DIFFERENTIATED),
    "jvp-of-dropout": (
        under_jvp(with_options(weights=lambda x: jnp.where(KEEP, x / 0.8, 0))),
        FusionObstacle.DROPOUT,
    ),
    "grad": (lambda *x: jax.grad(loss_of(textbook))(x)[0], FusionObstacle.DIFFERENTIATED),
}


@pytest.mark.quick("returned", "over-queries", "dropout", "soft-cap", "jvp")
@pytest.mark.parametrize("name", NEAR_MISSES)
def test_near_misses_stay_and_are_named(name):
    attend, obstacle = NEAR_MISSES[name]
    reports = []
    assert num_kernels(fuse_attention(loss_of(attend), on_report=reports.append), X) == 0
    assert [site.reason for site in reports[0].kept] == [obstacle.value]


@pytest.mark.parametrize(
    ("weights", "wanted"), [("bfloat16", "bfloat16"), ("float32", "float32")], ids=["half", "full"]
)
def test_no_operand_loses_precision(weights, wanted):
    def attend(q, k, v):
        q, k = q.astype("f4") / jnp.sqrt(7), 0.3 * k.astype("f4")
        return textbook(q, k, v, weights=lambda x: x.astype(weights))

    jaxpr = jax.make_jaxpr(fuse_attention(loss_of(attend)))(X.astype(jnp.bfloat16))
    (kernel,) = (x for x in walk_equations(jaxpr) if get_primitive_name(x) == "jdml_kernel")
    assert {x.aval.dtype.name for x in kernel.invars} == {wanted}
    folded = 0.3 / 7**0.5 if wanted == "bfloat16" else 1
    assert kernel.params["kernel"].scale == pytest.approx(folded / 8**0.5)


def test_a_scale_that_can_change_is_no_constant():
    scale = jax.new_ref(jnp.float32(2))
    assert not explain_attention(loss_of(with_options(logits=lambda x: x * scale[...])), X).replaced


def test_a_precision_reaches_the_program():
    fused = fuse_attention(loss_of(with_options(precision="highest")))
    assert num_kernels(fused, X) == 1
    assert jax.jit(fused).lower(X).as_text().count("precision = [HIGHEST, HIGHEST]") == 2


def test_the_report_names_line_bytes_and_change():
    options = {"decode": False, "dropout_rate": 0.1, "deterministic": False}
    layer = nnx.eval_shape(lambda: nnx.MultiHeadAttention(4, 32, **options, rngs=nnx.Rngs(0)))

    def loss(layer, x, mask):
        for _ in range(3):
            x = layer(x, mask=mask)
        return x.sum()

    shapes = jax.ShapeDtypeStruct((8, 4096, 32), "f4"), jax.ShapeDtypeStruct((4096, 4096), bool)
    assert str(explain_attention(loss, layer, *shapes)) == (
        f"the attention at {__file__}:{inspect.getsourcelines(loss)[1] + 2} is unfused and keeps "
        "3 × 2.15 GB of scores: its weights are changed after the softmax, as by dropout; to store "
        "none, give the layer attention_fn=jdml.models.attention.flax_attention"
    )


def test_the_advice_to_recompute_ends_when_it_is_followed():
    attend = with_options(logits=jnp.sin)
    assert "jax.checkpoint" in str(explain_attention(loss_of(attend), X))
    report = str(explain_attention(loss_of(jax.checkpoint(attend)), X))
    assert "is unfused and recomputes" in report
    assert "jax.checkpoint" not in report


@pytest.mark.parametrize(
    ("policy", "verb"),
    [
        ("nothing_saveable", "recomputes"),
        ("dots_with_no_batch_dims_saveable", "recomputes"),
        ("dots_saveable", "keeps"),
        ("everything_saveable", "keeps"),
    ],
)
def test_the_report_follows_the_policy_of_a_checkpoint(policy, verb):
    policy = getattr(jax.checkpoint_policies, policy)
    attend = jax.checkpoint(with_options(logits=jnp.sin), policy=policy)
    assert f"is unfused and {verb}" in str(explain_attention(loss_of(attend), X))


def test_the_report_says_that_automatic_remat_keeps_no_scores():
    (site,) = explain_attention(loss_of(with_options(logits=jnp.sin)), X).kept
    assert "of scores, which recomputed layers do not keep" in site.describe(with_remat=True)
    assert "is unfused and computes" in site.describe(has_backward_pass=False)
    assert "checkpoint" not in site.describe(has_backward_pass=False)


def test_short_sequences_can_keep_their_scores():
    (site,) = explain_attention(loss_of(textbook), X, min_length=9).kept
    assert (site.reason, site.change) == (FusionObstacle.SHORT.value, None)


@pytest.mark.slow
def test_dropout_and_statistics_of_a_module_stay():
    class Model(nnx.Module):
        def __init__(self, rngs):
            self.attention = nnx.MultiHeadAttention(2, 8, decode=False, rngs=rngs)
            self.norm, self.dropout = nnx.BatchNorm(8, rngs=rngs), nnx.Dropout(0.3, rngs=rngs)

    def loss(model):
        return jnp.sin(model.norm(model.dropout(model.attention(X[0, :, :, 0])))).sum()

    def run(loss):
        model = Model(nnx.Rngs(0))
        results = nnx.jit(nnx.value_and_grad(loss))(model)
        return results, nnx.state(model, nnx.BatchStat, nnx.RngCount, ...)[:2]

    reports = []
    got = run(fuse_attention(loss, on_report=reports.append))
    assert len(reports[0].replaced) == 1
    jax.tree.map(functools.partial(np.testing.assert_allclose, atol=2e-5), got, run(loss))


@pytest.mark.parametrize(("hidden_key", "is_causal"), [(17, True), (16, False), (0, False)])
def test_a_large_mask_is_checked_in_all_its_parts(monkeypatch, hidden_key, is_causal):
    """The three masks share one expression, so the cache must also tell their constants apart."""
    monkeypatch.setattr("jdml.compiler.loss_passes.attention.constants._PAIRS_AT_ONCE", 100)

    def attend(x):
        mask = jnp.tri(17, dtype=bool) & (jnp.arange(17) != hidden_key)
        return jax.nn.dot_product_attention(x, x, x, mask=mask)

    jaxpr = jax.make_jaxpr(fuse_attention(attend))(jax.ShapeDtypeStruct((2, 17, 2, 4), "float32"))
    (kernel,) = (x for x in walk_equations(jaxpr) if get_primitive_name(x) == "jdml_kernel")
    assert len(kernel.invars) == (3 if is_causal else 4)
