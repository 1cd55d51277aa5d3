"""The loss in chunks equals the loss at once in value and gradient, and needs less memory."""

import jax
import jax.numpy as jnp
import jax.test_util
import numpy as np
import pytest

from jdml.models import next_token_loss, products
from jdml.models.loss import num_chunks, token_losses
from jdml.sharding import make_mesh, presets, use_rules


class TableModel:
    """The smallest model that the loss supports, so that other parts take no time or memory."""

    def __init__(self, params):
        self.table, self.kernel = params

    def hidden(self, tokens, *, key=None):
        return self.table[tokens]

    def head_kernel(self):
        return self.kernel

    def logits(self, hidden, kernel):
        return jnp.matmul(hidden, kernel, preferred_element_type=jnp.float32)


@pytest.fixture
def params():
    draws = np.random.default_rng(6)
    shapes = (24, 8), (8, 24)
    return jax.device_put(tuple(draws.normal(size=s).astype(np.float32) for s in shapes))


@pytest.fixture
def mask():
    kept = np.arange(12) < np.array([[12], [7], [3], [9]])
    return jax.device_put(kept.astype(np.float32))


def plain_loss(logits, targets, mask):
    """The definition: minus the mean log-probability."""
    log_p = jax.nn.log_softmax(logits)
    chosen = jnp.take_along_axis(log_p, targets[..., None], axis=-1)[..., 0]
    return -jnp.sum(chosen * mask) / jnp.sum(mask)


@pytest.mark.each_value
@pytest.mark.quick("5-True")
@pytest.mark.parametrize("masked", [False, True])
@pytest.mark.parametrize("chunk_size", [None, 4, 5, 1])
def test_chunks_change_neither_loss_nor_gradients(params, tokens, mask, chunk_size, masked):
    targets = jnp.roll(tokens, -1, axis=1)

    @jax.jit
    def chunked(params):
        given = mask if masked else None
        model = TableModel(params)
        return next_token_loss(model, tokens, targets, given, chunk_size=chunk_size)

    @jax.jit
    def plain(params):
        used = mask if masked else jnp.ones_like(mask)
        return plain_loss(params[0][tokens] @ params[1], targets, used)

    got, wanted = (jax.jit(jax.value_and_grad(f))(params) for f in (chunked, plain))
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, rtol=1e-5, atol=1e-7), got, wanted)


@pytest.mark.slow
def test_many_chunks_do_not_wear_out_a_bfloat16_gradient():
    """256 gradients of the kernel, each 1/256 of the sum, are added in float32."""
    table, kernel = jax.random.normal(jax.random.key(7), (2, 8, 8))
    tokens = jax.random.randint(jax.random.key(8), (2, 256), 0, 8)

    def loss(kernel, chunk_size):
        model = TableModel((table.astype(jnp.bfloat16), kernel.astype(jnp.bfloat16)))
        return next_token_loss(model, tokens, tokens, chunk_size=chunk_size)

    many, once = (jax.jit(jax.grad(loss), static_argnums=1)(kernel, n) for n in (1, 256))
    np.testing.assert_allclose(many, once, atol=0.01 * np.abs(once).max())


@pytest.mark.slow
def test_a_large_vocabulary_needs_far_less_memory_than_its_logits():
    batch, seq, vocab = 2, 2048, 32_768
    tokens = jax.ShapeDtypeStruct((batch, seq), jnp.int32)
    shapes = tuple(jax.ShapeDtypeStruct(s, jnp.float32) for s in ((vocab, 8), (8, vocab)))

    def temporaries(chunk_size):
        def loss(params, tokens):
            return next_token_loss(TableModel(params), tokens, tokens, chunk_size=chunk_size)

        compiled = jax.jit(jax.value_and_grad(loss)).lower(shapes, tokens).compile()
        return compiled.memory_analysis().temp_size_in_bytes

    logits = batch * seq * vocab * 4
    assert temporaries(None) < 0.25 * logits  # the default chunks have 128 of 2,048 positions
    assert temporaries(16) < 0.05 * logits
    assert temporaries(seq) > logits  # otherwise the comparison would have no meaning


@pytest.mark.slow
def test_a_uniform_model_costs_the_log_of_the_vocabulary(params, tokens):
    model = TableModel((params[0], jnp.zeros_like(params[1])))
    assert float(next_token_loss(model, tokens, tokens)) == pytest.approx(np.log(24), rel=1e-6)


@pytest.mark.slow
def test_targets_outside_the_vocabulary(params, tokens):
    """The result is NaN, unless they are masked; then they affect neither loss nor gradient."""
    targets = tokens.at[2, 3].set(-1)

    @jax.jit
    def loss(params, mask):
        return next_token_loss(TableModel(params), tokens, targets, mask)

    assert bool(jnp.isnan(loss(params, jnp.ones_like(tokens))))
    value, grads = jax.jit(jax.value_and_grad(loss))(params, targets >= 0)
    assert bool(jnp.isfinite(value))
    assert all(np.isfinite(g).all() for g in grads)


@pytest.mark.slow
def test_token_losses_in_forward_and_reverse_mode():
    logits = jax.random.normal(jax.random.key(0), (3, 7)) * 3
    targets = jnp.array([0, 6, 2])
    jax.test_util.check_grads(
        lambda x: token_losses(x, targets), (logits,), order=1, atol=0.02, rtol=0.02
    )


def test_a_mask_that_keeps_nothing_gives_zero(params, tokens):
    loss = jax.jit(lambda p, t, mask: next_token_loss(TableModel(p), t, t, mask))
    assert float(loss(params, tokens, np.zeros_like(tokens))) == 0.0


def test_refuses_shapes_that_differ(params, tokens):
    model = TableModel(params)
    with pytest.raises(ValueError, match="targets"):
        next_token_loss(model, tokens, tokens[:, :-1])
    with pytest.raises(ValueError, match="mask"):
        next_token_loss(model, tokens, tokens, tokens[:1])
    with pytest.raises(ValueError, match="chunk_size"):
        next_token_loss(model, tokens, tokens, chunk_size=0)


@pytest.mark.parametrize(
    ("seq", "rows", "parts", "wanted"),
    [(4096, 1, 1, 4), (1024, 1, 1, 1), (4096, 64, 1, 256), (17 * 128, 8, 8, 16), (2047, 2, 1, 3)],
)
def test_a_gpu_has_the_fewest_chunks_that_fit_and_need_no_padding(seq, rows, parts, wanted):
    assert num_chunks(seq, 128_256, rows * seq * 128_256, parts) == wanted
    assert num_chunks(seq, 128_256) == -(-seq // 128)


def test_the_heads_backward_products_on_gpus_differ_by_rounding_alone(monkeypatch):
    random = np.random.default_rng(0)
    hidden, kernel, slope = (random.normal(size=size) for size in ((6, 16), (16, 40), (6, 40)))
    operands = [jnp.asarray(x, jnp.bfloat16) for x in (hidden, kernel)]
    monkeypatch.setattr(products, "platform", lambda: "gpu")
    found, pull_back = jax.vjp(products.head_product, *operands)
    hidden, kernel = (np.asarray(x, np.float64) for x in operands)
    np.testing.assert_allclose(found, hidden @ kernel, atol=1e-5)  # float32 sums
    gradients = pull_back(jnp.asarray(slope, jnp.float32))
    for got, wanted in zip(gradients, (slope @ kernel.T, hidden.T @ slope), strict=True):
        # Two roundings to 8 bits.
        assert np.abs(np.asarray(got, np.float64) - wanted).max() < 2**-7 * np.abs(wanted).max()


@pytest.mark.quick("True")
@pytest.mark.parametrize("is_tied", [False, True])
def test_a_cpu_skips_the_chunks_without_a_weight(params, tokens, mask, is_tied):
    """On two workers; also for each row of a ``vmap``, as in a private step."""
    mesh, calls = make_mesh({"data": 2}, devices=jax.devices()[:2]), []

    class Counting(TableModel):
        head = None if is_tied else "its own"

        def logits(self, hidden, kernel):
            jax.debug.callback(lambda: calls.append(1))
            return super().logits(hidden, kernel)

    def skipping(params, tokens, mask):
        with use_rules(mesh, presets.data_parallel()):
            return next_token_loss(Counting(params), tokens, tokens[:, ::-1], mask, chunk_size=5)

    def plain(params, tokens, mask):
        return plain_loss(params[0][tokens] @ params[1], tokens[:, ::-1], mask)

    def on_workers(f):
        def own(params, *rows):
            found = f(jax.lax.pcast(params, "data", to="varying"), *rows)
            return jax.tree.map(lambda x: x[None], found)

        specs = jax.P(), jax.P("data"), jax.P("data")
        mapped = jax.shard_map(own, mesh=mesh, in_specs=specs, out_specs=jax.P("data"))
        return jax.device_get(jax.jit(mapped)(*jax.device_get((params, tokens, mask))))

    def whole_and_rows(loss):
        both = jax.value_and_grad(loss)
        of_rows = jax.vmap(both, (None, 0, 0))
        return on_workers(lambda p, x, w: (both(p, x, w), of_rows(p, x[:, None], w[:, None])))

    on_workers(skipping)
    jax.effects_barrier()
    assert len(calls) == 3 + 2  # of three chunks of 8, for 19 and for 12 positions with a weight
    got, wanted = map(whole_and_rows, (skipping, plain))
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, rtol=1e-5, atol=1e-6), got, wanted)
