"""``remat_blocks`` keeps the numbers, and saves what checkpoints by hand save."""

import functools
import logging

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

from benchmarks.zoo import ZOO
from jdml.aggregate import mean_gradients
from jdml.rewrite import fuse_attention, remat_blocks
from jdml.sharding import collectives, infer_specs, jit_step, make_mesh
from jdml.tracing.primitives import get_primitive_name, is_checkpoint
from jdml.tracing.walk import walk_equations
from jdml.train import PoissonSample, Privacy, make_step, with_count
from tests.compiler.loss_passes.programs import draw
from tests.support.sharded import assert_step_split

KEY = jax.random.key(1)


def assert_equal_trees(found, wanted):
    """Recomputation is fused differently, which changes the rounding of float32."""
    largest = max(np.abs(x).max() for x in jax.tree.leaves(wanted))
    jax.tree.map(functools.partial(np.testing.assert_allclose, atol=2e-5 * largest), found, wanted)


def results(loss_fn, params, batch):
    return jax.jit(jax.value_and_grad(loss_fn, has_aux=True))(params, batch, KEY)


def checkpoints(loss_fn, *arguments):
    return list(filter(is_checkpoint, walk_equations(jax.make_jaxpr(loss_fn)(*arguments))))


def weights(*shape):
    return np.random.default_rng(0).standard_normal(shape, np.float32) / shape[-1] ** 0.5


def layer(x, weight):
    return x + jnp.tanh(x @ weight) @ weight.T


def loop(params, x, key=None, layer=layer):
    for weight in params:
        x = layer(x, weight)
    return jnp.mean(x**2), {}


def scanned(params, x, key=None):
    return jnp.mean(jax.lax.scan(lambda *xs: (layer(*xs), None), x, params)[0] ** 2), {}


@pytest.mark.quick("1")
@pytest.mark.parametrize("seed", range(4))  # the next has checkpoints around all its layers
def test_drawn_programs_keep_loss_metrics_and_gradients(seed):
    loss_fn, params, batch = draw(seed)
    rewritten = remat_blocks(
        loss_fn, 0.6 if seed % 2 else 1, others="dots" if seed % 4 == 1 else "none"
    )
    assert len(checkpoints(rewritten, params, batch, KEY)) > len(
        checkpoints(loss_fn, params, batch, KEY)
    )
    found, wanted = results(rewritten, params, batch), results(loss_fn, params, batch)
    assert_equal_trees(found[0], wanted[0])
    assert_equal_trees(found[1], wanted[1])


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    sorted(
        ZOO.keys()
        - {"gpt_loop", "tied_vocabulary", "joined_batches", "vit", "clip", "packed_documents"}
    ),
)
def test_the_zoo_keeps_its_gradients(name):
    """Of its transformers, a few stand for the others."""
    model = ZOO[name]()
    arguments = model.create(), model.batch
    rewritten = remat_blocks(model.loss_fn, 0.5, others="dots")
    found, wanted = (results(f, *arguments) for f in (rewritten, model.loss_fn))
    assert_equal_trees(found[0], wanted[0])
    assert_equal_trees(found[1], wanted[1])


@pytest.mark.parametrize("loss_fn", [loop, scanned])
@pytest.mark.parametrize(("fraction", "recomputed"), [(1, 10), (0.3, 3), (0.01, 1)])
def test_a_recomputed_layer_keeps_only_its_input_and_with_dots_its_matmul(
    loss_fn, fraction, recomputed
):
    params, x = weights(10, 4, 64), weights(3, 4)

    def kept_hidden_units(function):
        pullback = jax.eval_shape(lambda p: jax.vjp(lambda p: function(p, x)[0], p)[1], params)
        return sum(x.size for x in jax.tree.leaves(pullback) if x.shape[-2:] == (3, 64))

    found = kept_hidden_units(remat_blocks(loss_fn, fraction))
    assert found == kept_hidden_units(loss_fn) * (10 - recomputed) // 10
    of_matmul = 3 * 64
    with_dots = remat_blocks(loss_fn, fraction, policy="dots")
    assert kept_hidden_units(with_dots) == found + recomputed * of_matmul
    mixed = remat_blocks(loss_fn, fraction, others="dots")
    assert kept_hidden_units(mixed) == (10 - recomputed) * of_matmul


def test_each_policy_runs_again_only_what_it_does_not_keep():
    def attending(x, weight):
        y = jax.lax.conv_general_dilated(x, weight, [1], "SAME", None, None, ("NWC", "WIO", "NWC"))
        return x + jnp.tanh(nnx.dot_product_attention(*[y[:, :, None]] * 3)[:, :, 0])

    def counts(function):
        gradient = jax.make_jaxpr(jax.grad(function, has_aux=True))
        names = list(
            map(
                get_primitive_name,
                walk_equations(gradient(weights(3, 3, 8, 8), weights(1, 4096, 8))),
            )
        )
        return np.array([names.count("conv_general_dilated"), names.count("jdml_kernel")])

    fused = fuse_attention(functools.partial(loop, layer=attending))
    assert all(counts(remat_blocks(fused, policy="dots")) == counts(fused))
    assert all(counts(remat_blocks(fused)) == counts(fused) + 3)
    assert all(counts(remat_blocks(fused, policy="attention")) - counts(fused) == [3, 0])
    assert all(counts(remat_blocks(fused, 1 / 3, others="attention")) - counts(fused) == [3, 1])


@pytest.mark.slow
def test_it_works_without_jit_and_with_a_batch_that_the_loss_closes_over():
    params, x = list(weights(3, 4, 4)), weights(3, 4)

    def loss_fn(params, *, scale):
        return scale * loop(params, x)[0] if scale > 1 else None

    rewritten = functools.partial(remat_blocks(loss_fn), scale=2)
    assert len(checkpoints(rewritten, params)) == 3
    assert_equal_trees(jax.grad(rewritten)(params), jax.grad(loss_fn)(params, scale=2))


def test_the_checkpoints_of_the_model_stay_and_are_not_nested():
    policy = jax.checkpoint_policies.dots_saveable
    loss_fn = functools.partial(loop, layer=jax.checkpoint(layer, policy=policy))
    found = checkpoints(remat_blocks(loss_fn), weights(4, 4, 4), weights(3, 4))
    assert [x.params["policy"] for x in found] == [policy] * 4


def test_an_effect_runs_once_and_in_its_order():
    seen = []

    def noisy(x, weight):
        x = layer(x, weight)
        jax.debug.callback(lambda mean: seen.append(float(mean)), x.mean(), ordered=True)
        return x

    loss_fn, arguments = functools.partial(loop, layer=noisy), (weights(3, 4, 4), weights(3, 4))
    assert len(checkpoints(remat_blocks(loss_fn), *arguments)) == 3
    for function in (loss_fn, remat_blocks(loss_fn)):
        results(function, *arguments)
        jax.effects_barrier()
    assert len(seen) == 6
    np.testing.assert_allclose(seen[3:], seen[:3], rtol=1e-5)


def test_a_loss_without_blocks_is_reported(caplog):
    with caplog.at_level(logging.WARNING):
        jax.eval_shape(remat_blocks(lambda w, x: jnp.sum(x @ w)), weights(4, 4), weights(3, 4))
    assert "Nothing is recomputed" in caplog.text


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        ({"fraction": 1.5}, "fraction=1.5"),
        ({"fraction": "auto"}, "a number"),
        ({"loss_fn": None}, "a function"),
        ({"policy": "none"}, "policy.*'dots'"),
        ({"others": "full"}, "others.*'dots'"),
    ],
)
def test_mistakes_are_named(arguments, words):
    with pytest.raises(ValueError, match=words):
        remat_blocks(**{"loss_fn": loop} | arguments)


class Stateful(nnx.Module):
    def __init__(self):
        rngs = nnx.Rngs(0)
        self.linear = nnx.List([nnx.Linear(4, 4, use_bias=False, rngs=rngs)] * 3)  # tied
        self.norms = nnx.List([nnx.BatchNorm(4, momentum=0.5, rngs=rngs) for _ in range(3)])
        self.dropout = nnx.Dropout(0.3, rngs=rngs)

    def __call__(self, x):
        for linear, norm in zip(self.linear, self.norms, strict=True):
            x = x + self.dropout(nnx.gelu(norm(linear(x))))
        return jnp.mean(x**2)


@pytest.mark.slow
def test_jit_step_updates_the_statistics_and_the_keys_of_a_module():
    def trained(loss_fn):
        def train_step(model, optimizer, x):
            loss, gradients = nnx.value_and_grad(loss_fn)(model, x)
            optimizer.update(model, gradients)
            return loss

        model, step = Stateful(), jit_step(train_step, make_mesh({"data": 8}))
        optimizer = nnx.Optimizer(model, optax.sgd(0.1), wrt=nnx.Param)
        losses = [float(step(model, optimizer, weights(16, 4))) for _ in range(2)]
        return losses, nnx.state(model, nnx.Not(nnx.RngKey))

    assert len(checkpoints(lambda x: remat_blocks(Stateful.__call__)(Stateful(), x), weights(2, 4)))
    assert_equal_trees(trained(remat_blocks(Stateful.__call__)), trained(Stateful.__call__))


def counting(params, batch, key):
    def noisy(x, weight):
        return layer(x, weight) * jax.random.bernoulli(key, 0.9, x.shape)

    count = jnp.sum(batch[:, 0] > 0)
    return loop(params, batch, layer=noisy)[0], with_count({"first": batch.mean()}, count)


def communicating(params, batch, key):
    return loop(params, batch, layer=lambda x, w: layer(x - jax.lax.pmean(x.mean(0), "data"), w))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("loss_fn", "options"),
    [
        pytest.param(counting, {"mapping": "vmap", "accumulate": 2, "frozen": "^1"}, id="vmap"),
        pytest.param(counting, {"mapping": "shard_map", "zero": 3}, id="shard_map"),
        pytest.param(communicating, {"mapping": "shard_map"}, id="pmean"),
        pytest.param(communicating, {"mapping": "vmap"}, id="mapped_pmean"),
        pytest.param(loop, {"privacy": True}, id="privacy"),
    ],
)
def test_make_step_takes_the_same_step(loss_fn, options):
    mesh, batch = make_mesh({"data": 4, "fsdp": 2}), weights(32, 4)
    if "privacy" in options:
        options = {"privacy": Privacy(clip_norm=0.1, noise_multiplier=0.0, expected_batch_size=32)}
        batch = PoissonSample(batch, np.ones(32, bool))

    def stepped(function):
        tx = optax.chain(mean_gradients("data"), optax.sgd(0.1))
        init_state, step = make_step(
            function, tx, mesh, batch_axes=("fsdp",), loss_per_part=True, **options
        )
        state, metrics = step(init_state(list(weights(3, 4, 4))), batch)
        assert_step_split(step, state, batch, whole_over=["fsdp"] * ("zero" not in options))
        return jax.device_get((state.params, metrics))

    found = stepped(remat_blocks(loss_fn, 0.5, others="dots"))
    assert_equal_trees(found, stepped(loss_fn))


@pytest.mark.slow
def test_fsdp_gathers_the_weights_again_instead_of_keeping_them():
    mesh = make_mesh({"data": 1, "fsdp": 8})
    params = [jax.ShapeDtypeStruct((4096, 4096), "float32")] * 12
    rows = jax.NamedSharding(mesh, jax.P("fsdp"))
    batch = jax.ShapeDtypeStruct((8 * 2048, 4096), "float32", sharding=rows)
    loss_fn = remat_blocks(functools.partial(loop, layer=lambda x, w: x + jnp.tanh(x @ w)))
    init_state, step = make_step(
        loss_fn,
        optax.chain(mean_gradients("data"), optax.sgd(0.1)),
        mesh,
        specs=infer_specs(loss_fn, params, batch, mesh),
        batch_axes=("fsdp",),
    )
    program = step.lower(init_state.abstract(params), batch).compile()
    gathers = [x for x in collectives(program, mesh) if x.kind == "all-gather"]
    assert sum(x.sent_bytes * x.count for x in gathers) == 2 * 12 * 4 * 4096**2 * 7 // 8
