"""``precision=`` gives 16 bits to the matmuls with weights, and to nothing else."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from rich.console import Console

import jdml
from jdml import plan
from jdml.aggregate import mean_gradients
from jdml.rewrite import mixed_precision
from jdml.tracing.primitives import Kind, kind_of
from jdml.tracing.walk import equations
from jdml.trainer.precision import cost_lines
from tests.sharded import verify_split
from tests.trainer.drawn import FRAMEWORKS, SGD, batch_at, mean

W, X = np.random.default_rng(0).normal(size=(2, 8, 8)).astype(np.float32)
QUIET = Console(quiet=True)


def layer(w, x):
    return jax.nn.softmax(x @ w)


def by_hand(w, x):
    return jax.nn.softmax(jnp.float32(jnp.bfloat16(x) @ jnp.bfloat16(w)))


def make(loss_fn, tx=SGD, **options):
    return jdml.Trainer({"w": W}, lambda m, x: loss_fn(m["w"], x), tx, X, console=QUIET, **options)


AROUND = {
    "jit": jax.jit,
    "checkpoint": jax.checkpoint,
    "scan": lambda f: lambda w, x: jax.lax.scan(lambda x, _: (f(w, x), None), x, length=2)[0],
    "cond": lambda f: lambda w, x: jax.lax.cond(x[0, 0] < 9, f, jnp.add, w, x),
    "region": lambda f: jax.shard_map(
        f,
        mesh=jdml.make_mesh({"data": 8}),
        in_specs=(jax.P(), jax.P("data")),
        out_specs=jax.P("data"),
    ),
}


@pytest.mark.quick("scan")
@pytest.mark.parametrize("name", AROUND)
def test_both_passes_have_the_dtypes_and_values_of_casts_by_hand(name):
    def loss_of(function):
        return lambda w, x: jnp.sum(AROUND[name](function)(w, x) ** 2)

    found = jax.jit(jax.grad(mixed_precision(loss_of(layer))))
    traced = list(equations(found.trace(W, X).jaxpr))
    assert {str(x.aval.dtype) for e in traced if kind_of(e) is Kind.MATMUL for x in e.invars} == {
        "bfloat16"
    }
    assert {str(e.outvars[0].aval.dtype) for e in traced if e.primitive.name == "exp"} == {
        "float32"
    }
    if name != "region":  # the compiler for CPUs sums the shards' bfloat16 in another order
        np.testing.assert_allclose(
            found(W, X), jax.jit(jax.grad(loss_of(by_hand)))(W, X), atol=1e-6
        )


@pytest.mark.slow
def test_buffers_and_matmuls_with_a_precision_keep_float32_in_every_program():
    def loss_fn(model, x):
        exact = {
            "angles": x @ model["table"],
            "own": jnp.dot(x, model["params"], precision="highest"),
        }
        return jnp.mean(rounded := x @ model["params"]), exact | {"rounded": rounded}

    model = {"params": W, "table": W}
    trainer = jdml.Trainer(model, loss_fn, SGD, X, mesh={}, precision=jnp.bfloat16, console=QUIET)
    for metrics in (trainer.evaluate(X), trainer.step(X)):
        errors = {
            name: np.abs(metrics[name] - X @ W).max() for name in ("angles", "own", "rounded")
        }
        assert max(errors["angles"], errors["own"]) < 1e-5 < 1e-3 < errors["rounded"] < 0.1
    assert f"float32 stays at {__file__}" in "\n".join(trainer.explain().lines)
    assert trainer.model["params"].dtype == jnp.float32


@pytest.mark.slow
@pytest.mark.parametrize("factor", [1e-7, 1e2])
def test_float16_gets_a_scale_against_underflow_and_overflow(factor):
    def loss_fn(w, x):
        return factor * jnp.mean((x @ w) ** 2)

    trainer = make(loss_fn, optax.sgd(1 / factor), mesh={"data": 2}, precision="float16")
    assert trainer.verify(X)
    while trainer.step(X)["skipped_steps"] == trainer.step_number:
        assert trainer.step_number < 15
    assert (trainer.step_number > 1) == (factor > 1)
    np.testing.assert_allclose(W - trainer.model["w"], jax.grad(loss_fn)(W, X) / factor, atol=5e-3)


@pytest.mark.slow
@pytest.mark.usefixtures("small_weights_sharded")
@pytest.mark.parametrize(
    ("framework", "layer", "tx", "options"),
    [
        ("nnx", "convolution", SGD, {"mesh": {"fsdp": 2, "model": 2}, "accumulate": 2}),
        ("linen", "attention", SGD, {"mesh": {"stage": 2}, "remat": "full"}),
        (
            "equinox",
            "recurrent",
            optax.chain(mean_gradients("data"), SGD),
            {"mesh": {"data": 2}, "precision": "float16"},
        ),
    ],
)
def test_a_step_is_that_of_float32_but_for_rounding(framework, layer, tx, options):
    program, options = FRAMEWORKS[framework](layer, mean), {"precision": "bfloat16"} | options
    trainer = jdml.Trainer(
        program.create(), program.loss_fn, tx, batch_at(0), console=QUIET, **options
    )
    result = verify_split(trainer, batch_at(0))
    assert result
    assert 1e-4 < np.median(list(result.errors.values())) < 0.03


@pytest.mark.slow
@pytest.mark.usefixtures("without_pictures")
def test_a_run_that_skips_every_step_says_so(tmp_path):
    trainer = make(lambda w, x: 1e9 * jnp.mean(x @ w), mesh={}, precision="float16")
    with pytest.warns(UserWarning, match="30 steps in a row were skipped"):
        trainer.fit([X], tmp_path, 30)


def test_what_is_useless_or_harmful_is_named():
    with pytest.warns(UserWarning, match=r"test_precision.py:\d+ is in float16.*precision="):
        make(lambda w, x: jnp.float32(jnp.float16(x) @ jnp.float16(w)).mean(), mesh={})
    with pytest.warns(UserWarning, match="precision='bfloat16' changes nothing"):
        make(lambda w, x: jnp.mean(w * x), precision="bfloat16", mesh={})
    with pytest.raises(ValueError, match=r"precision='bf16'.*expected 'bfloat16'"):
        make(layer, precision="bf16")


@pytest.mark.parametrize(
    ("chip", "factor", "fast"), [("h100:1", 2, "bfloat16"), ("t4:1", 8, "float16")]
)
def test_the_planner_prices_the_dtype(chip, factor, fast):
    def loss_fn(w, x, key):
        return jnp.mean(x @ w), {}

    slow, mixed = (
        plan.LossCase(f, W, X, plan.parse_topology(chip))
        for f in (loss_fn, mixed_precision(loss_fn, fast))
    )
    seconds = [case.predict(plan.Layout()).compute_seconds for case in (slow, mixed)]
    assert seconds[0] / seconds[1] == pytest.approx(factor)
    assert f"{factor} times the time and twice the memory of {fast}" in cost_lines(slow)[0]
    assert cost_lines(mixed) == []
