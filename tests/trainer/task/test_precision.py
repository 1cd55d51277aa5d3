"""``precision=`` gives 16 bits to the matmuls with weights, and to nothing else."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from rich.console import Console

import jdml
from jdml import plan
from jdml.aggregate import mean_gradients
from jdml.compiler.planning.precision import describe_dtype_costs
from jdml.rewrite import mixed_precision
from jdml.tracing.primitives import OpKind, get_op_kind
from jdml.tracing.walk import walk_equations
from tests.support.sharded import verify_split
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
    traced = list(walk_equations(found.trace(W, X).jaxpr))
    assert {
        str(x.aval.dtype) for e in traced if get_op_kind(e) is OpKind.MATMUL for x in e.invars
    } == {"bfloat16"}
    assert {str(e.outvars[0].aval.dtype) for e in traced if e.primitive.name == "exp"} == {
        "float32"
    }
    if name != "region":  # the compiler for CPUs sums the shards' bfloat16 in another order
        np.testing.assert_allclose(
            found(W, X), jax.jit(jax.grad(loss_of(by_hand)))(W, X), atol=1e-6
        )


def rounded_in(function, *args):
    """The shapes of the results of the products in bfloat16."""
    traced = walk_equations(jax.make_jaxpr(mixed_precision(function))(*args))
    results = [x.outvars[0].aval for x in traced if get_op_kind(x) is OpKind.MATMUL]
    return [x.shape for x in results if x.dtype == jnp.bfloat16]


def in_next_iteration(w, x):
    def iteration(angles, _):
        return x @ w, jnp.cos(angles)

    return jax.lax.scan(iteration, x, length=2)[1][1]


POSITIONS = {
    "einsum": lambda w, x: jnp.einsum("t,f->tf", x[0], w[0]),
    "transformers": lambda w, x: (w[0][None, :, None] @ x[0][None, None])[0].T,
    "fourier features": lambda w, x: jnp.cos(2 * np.pi * x @ w + w[0]),
    "complex": lambda w, x: jnp.exp(1j * (x @ w)).real,
    "learned pose": lambda w, x: jnp.sin((x @ w[:, :2] + 1) @ w[:2]),
    "learned frequencies": lambda w, x: jnp.sin(x[0][:, None] @ jnp.exp(w[:1] @ w)),
    "table": lambda w, x: jnp.sin(jnp.cumsum(x @ w, 0)[np.arange(8)[::-1]]),
    "sampling": lambda w, x: x[0][jnp.floor(x @ w).astype(int)],
    "integer operand": lambda w, x: jnp.concatenate([x[:, 1:], jnp.arange(8)[:, None]], 1) @ w,
    "expected position": lambda w, x: x * (jax.nn.softmax(w) @ jnp.arange(8.0)),
    "custom derivative": lambda w, x: jnp.sin(jax.nn.relu(x @ w)),
    "next iteration": in_next_iteration,
    **{name: lambda w, x, f=f: jnp.sin(f(layer)(w, x)) for name, f in AROUND.items()},
    "into jit": lambda w, x: jax.jit(jnp.sin)(x @ w),
}


@pytest.mark.parametrize("name", POSITIONS)
def test_angles_and_positions_keep_float32_and_the_next_layer_does_not(name):
    assert rounded_in(lambda w, x: POSITIONS[name](w, x) @ w[:, :5], W, X) == [(8, 5)]


def test_layers_beside_angles_get_16_bits():
    def rotary(w, x):
        angles, query = x @ w[:, :4], x @ w
        return query[:, :4] * jnp.cos(angles) - query[:, 4:] * jnp.sin(angles)

    shared = jax.jit(lambda w, x: x @ w)
    for function in (
        rotary,
        lambda w, x: jnp.cos((x @ w) @ w[:, :5]),
        lambda w, x: jnp.sin(shared(w, x)) + shared(w, x),
        lambda w, x: shared(x, x) + shared(w, x),
        lambda w, x: x @ w.astype(jnp.int8).astype(float),
        lambda w, x: jax.nn.one_hot(jnp.arange(8), 8) @ w,
        lambda w, x: (x * jnp.arange(8)) @ w,
    ):
        assert rounded_in(function, W, X) == [(8, 8)]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["buffer", "frozen", "trained"])
def test_a_model_and_its_teacher_keep_their_angles_in_every_program(kind):
    positions, frequencies = 2000 + X[:, :2], W[:2]

    class Model(nnx.Module):
        def __init__(self):
            self.frequencies = (nnx.Variable if kind == "buffer" else nnx.Param)(frequencies)
            self.table, self.head = nnx.Variable(W), nnx.Param(W)

        def __call__(self, positions):
            waves = jnp.sin(positions @ self.frequencies[...])
            plain = X @ self.table[...]
            return {"waves": waves, "plain": plain, "rounded": X @ self.head[...]}

    def loss_fn(model, positions, ema_model):
        student, teacher = model(positions), ema_model(positions)
        both = jax.tree.map(lambda *xs: jnp.stack(xs), student, teacher)
        return jnp.mean(student["waves"] @ model.head[...]), both

    options = {"frozen": "frequencies"} if kind == "frozen" else {}
    options |= {"mesh": {}, "ema": 0.9, "precision": "bfloat16", "console": QUIET}
    trainer = jdml.Trainer(Model(), loss_fn, SGD, positions, **options)
    assert "for angles, positions or other" in "\n".join(trainer.explain().lines)
    for call in (trainer.predict, trainer.evaluate, trainer.step):
        found = call(positions)
        # The last bit of such an angle is 5e-4.
        assert np.abs(found["waves"] - np.sin(positions @ frequencies)).max() < 2e-3
        plain, rounded = (np.abs(found[x] - X @ W).max((-2, -1)) for x in ("plain", "rounded"))
        assert plain.max() < 1e-5 < 1e-3 < rounded.min() <= rounded.max() < 0.1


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
    with (
        pytest.warns(UserWarning, match="30 steps in a row were skipped"),
        pytest.raises(jdml.train.NotFiniteError, match="float16"),
    ):
        trainer.fit([X], tmp_path, 30)


def test_what_is_useless_or_harmful_is_named():
    with pytest.warns(UserWarning, match=r"test_precision.py:\d+ is in float16.*precision="):
        make(lambda w, x: jnp.float32(jnp.float16(x) @ jnp.float16(w)).mean(), mesh={})
    with pytest.warns(UserWarning, match="precision='bfloat16' changes nothing"):
        make(lambda w, x: jnp.mean(w * x), precision="bfloat16", mesh={})
    with pytest.warns(UserWarning, match=r"changes no matmul.*test_precision.py:\d+, for angles"):
        make(lambda w, x: jnp.sin(x @ w).mean(), precision="float16", mesh={})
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
    options = jdml.jit(loss_fn)._options
    (line,) = describe_dtype_costs(slow, options)
    assert f"{factor} times the time and twice the memory of {fast}" in line
    assert f"pass precision={fast!r}" in line
    (line,) = describe_dtype_costs(slow, jdml.jit(loss_fn, precision=fast)._options)
    assert "pass precision=" not in line
    assert describe_dtype_costs(mixed, options) == []
