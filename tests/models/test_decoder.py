"""The decoder on one device: its parameters, equivalent forms, and causality."""

import dataclasses

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

from jdml.models import Transformer, next_token_loss
from jdml.models.transformer.layers import dropout

pytestmark = pytest.mark.usefixtures("one_device")


def value_and_grads(model, tokens):
    graphdef, params = nnx.split(model)

    @jax.jit
    def run(params):
        return jax.value_and_grad(
            lambda p: next_token_loss(nnx.merge(graphdef, p), tokens[:, :-1], tokens[:, 1:])
        )(params)

    return run(nnx.to_pure_dict(params))


@pytest.mark.slow
def test_remat_computes_again_what_it_says(make, tokens):
    """The number of products: "full" repeats those of a block, "dots" only those of attention."""

    def num_products(remat):
        model = make(remat=remat, unroll=True)
        graphdef, params = nnx.split(model)
        program = jax.make_jaxpr(
            jax.grad(
                lambda p: next_token_loss(nnx.merge(graphdef, p), tokens[:, :-1], tokens[:, 1:])
            )
        )(params)
        return str(program).count("dot_general")

    none, dots, full = (num_products(r) for r in ("none", "dots", "full"))
    assert none < dots < full


@pytest.mark.quick("False")
@pytest.mark.parametrize("tie", [True, False])
def test_every_parameter_is_float32_and_named(make, tie):
    flat = dict(nnx.to_flat_state(nnx.state(make(tie_embeddings=tie))))
    names = {"/".join(path): v.get_metadata()["out_sharding"] for path, v in flat.items()}
    assert all(v.dtype == jnp.float32 for v in flat.values())
    assert all(len(names["/".join(path)]) == v.ndim for path, v in flat.items())
    assert names["layers/attention/query/kernel"] == ("layers", "embed", "heads", "head_dim")
    assert names["layers/attention/value/kernel"] == ("layers", "embed", "kv_heads", "head_dim")
    assert names["layers/attention/out/kernel"] == ("layers", "heads", "head_dim", "embed")
    assert names["layers/mlp/gate/kernel"] == ("layers", "embed", "mlp")
    assert names["layers/mlp/down/kernel"] == ("layers", "mlp", "embed")
    assert names["layers/mlp_norm/scale"] == ("layers", "embed")
    assert names["embed/embedding"] == ("vocab", "embed")
    assert ("head/kernel" in names) is not tie


@pytest.mark.slow
def test_initial_deviations(make):
    config = dataclasses.replace(make().config, num_layers=8, embed_dim=64, mlp_dim=96)
    model = Transformer(config, rngs=nnx.Rngs(0))
    attention, mlp = model.layers.attention, model.layers.mlp
    for kernel, wanted in (
        (attention.query.kernel, 64**-0.5),
        (attention.out.kernel, (4 * 6) ** -0.5 / 4),
        (mlp.up.kernel, 64**-0.5),
        (mlp.down.kernel, 96**-0.5 / 4),
        (model.embed.embedding, 0.3),
    ):
        assert np.asarray(kernel[...]).std() == pytest.approx(wanted, rel=0.05)
    tied = Transformer(dataclasses.replace(config, tie_embeddings=True), rngs=nnx.Rngs(0))
    assert np.asarray(tied.embed.embedding[...]).std() == pytest.approx(64**-0.5, rel=0.1)
    # Layers must have different initial values.
    assert not np.allclose(mlp.up.kernel[0], mlp.up.kernel[1])


@pytest.mark.slow
def test_a_token_changes_nothing_before_it(make, forward, tokens):
    model = make()
    before, after = forward(model, tokens), forward(model, tokens.at[:, 7].add(1) % 24)
    np.testing.assert_array_equal(before[:, :7], after[:, :7])
    assert not np.allclose(before[:, 7:], after[:, 7:])


@pytest.mark.slow
def test_bfloat16_computes_in_bfloat16_and_trains_float32(make, tokens):
    model = make(dtype="bfloat16")
    assert jax.eval_shape(model.hidden, tokens).dtype == jnp.bfloat16
    assert jax.eval_shape(model, tokens).dtype == jnp.float32
    loss, grads = value_and_grads(model, tokens)
    wanted, _ = value_and_grads(make(), tokens)
    assert loss.dtype == jnp.float32
    assert {g.dtype for g in jax.tree.leaves(grads)} == {jnp.dtype("float32")}
    assert float(loss) == pytest.approx(float(wanted), rel=0.02)


@pytest.mark.slow
def test_dropout_follows_its_key_and_is_off_without_one(make, forward, tokens):
    model, plain = make(dropout=0.3), forward(make(), tokens)
    np.testing.assert_array_equal(forward(model, tokens), plain)
    first, again, other = (forward(model, tokens, key=jax.random.key(s)) for s in (1, 1, 2))
    np.testing.assert_array_equal(first, again)
    assert not np.allclose(first, other)
    assert not np.allclose(first, plain)


def test_dropout_keeps_the_mean_and_the_rate():
    x = jnp.full((400, 400), 2.0)
    dropped = dropout(x, 0.25, jax.random.key(0))
    assert float((dropped == 0).mean()) == pytest.approx(0.25, abs=0.01)
    assert float(dropped.mean()) == pytest.approx(2.0, rel=0.01)


@pytest.mark.parametrize(
    ("bad", "message"),
    [
        (np.zeros((2, 65), np.int32), "max_seq_len"),
        (np.zeros((2, 0), np.int32), "positions"),
        (np.zeros(5, np.int32), r"\[batch, seq\]"),
        (np.zeros((2, 3), np.float32), "integers"),
    ],
)
def test_refuses_what_are_not_tokens(make, bad, message):
    with pytest.raises(ValueError, match=message):
        make()(bad)


@pytest.mark.slow
def test_an_id_outside_the_vocabulary_shows_as_nan(make, forward, tokens):
    assert bool(jnp.isnan(forward(make(), tokens.at[1, 3].set(24))[1]).any())
