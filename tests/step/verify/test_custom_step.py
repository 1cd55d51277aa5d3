"""``step.verify`` accepts correct steps, finds broken passes and codecs, and changes nothing."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import jdml
from jdml.aggregate import consensus_admm, mean_gradients
from jdml.communicate import error_feedback
from jdml.communicate.codecs import int8
from jdml.custom_step import function as program
from jdml.custom_step import planned_gradient
from jdml.custom_step.planned_gradient import PlannedGradient
from jdml.tracing.walk import rewrite_jaxpr
from tests.custom_step import mesh_programs
from tests.custom_step.programs import arrays_of, initializer, layers, mlp, normal, update

pytestmark = pytest.mark.slow

X = normal(16, 8)
TWO = {"data": 2}
ADAM = optax.adam(1e-3)
WARM_UP = optax.adam(optax.linear_schedule(0, 1e-3, 10))  # Its first update is zero.


def loss_fn(weights, x):
    return ((mlp(weights, x) - x) ** 2).mean()


def train(state, x, tx=ADAM, loss=loss_fn):
    return update(*state, jdml.grad(loss)(state[0], x), tx)


def verify(function=None, tx=ADAM, x=X, mesh=TWO, **options):
    step = jdml.jit(function or functools.partial(train, tx=tx), mesh, **options)
    weights = layers(8, 32, 8)
    return step.verify(*step.init(lambda: ((weights, tx.init(weights)),), x), x)


def create_network():
    rngs = nnx.Rngs(0)
    # The bias has a gradient of zero but for rounding, which Adam scales up.
    linear = nnx.Linear(8, 8, kernel_init=initializer, rngs=rngs)
    model = nnx.Sequential(linear, nnx.BatchNorm(8, rngs=rngs), nnx.Dropout(0.1, rngs=rngs))
    return model, nnx.Optimizer(model, ADAM, wrt=nnx.Param), nnx.metrics.Average()


def train_network(model, optimizer, average, x, grad=jdml.grad):
    optimizer.update(model, grad(lambda model: ((model(x) - x) ** 2).mean())(model))
    average.update(values=x)


def verify_network(grad=jdml.grad, **options):
    return jdml.jit(train_network, TWO, **options).verify(*create_network(), X, grad=grad)


def in_scan_and_branch(state, x):
    def iterate(state, is_due):
        return jax.lax.cond(is_due, jax.jit(train), lambda state, _: state, state, x), None

    return jax.lax.scan(iterate, state, jnp.array([True, False, True]))[0]


def in_while_loop(state, x):
    return jax.lax.while_loop(lambda state: state[1][0].count < 2, lambda s: train(s, x), state)


def evaluate_with_ties(state, x):
    first, second = state[0]
    nearly_equal = second[:, :1] + 1e-3 * second
    predictions = mlp([first, nearly_equal], x).argmax(-1)
    return loss_fn(state[0], x), (predictions == 0).sum(), (predictions == 1).mean()


def with_own_collectives(state, x):
    def loss(weights):
        noisy = x + jax.random.uniform(jax.random.key(0), x.shape)
        return loss_fn(weights, noisy - jax.lax.pmean(x.mean(0), "data"))

    return update(*state, jax.lax.pmean(jdml.grad(loss)(state[0]), "data"), ADAM)


def verify_on_own_mesh(style):
    mesh = mesh_programs.make_mesh(axis_type=mesh_programs.STYLES[style])
    with jax.set_mesh(mesh):
        state = mesh_programs.create(mesh_programs.make_projection(style, mesh), "tp")
        return jdml.jit(mesh_programs.train_step).verify(*state, mesh_programs.X)


ADMM = consensus_admm(ADAM, "data", rho=0.1, every=1)
# name → the verification, and a part of its message
CORRECT = {
    "micro-batches": (lambda: verify(accumulate=2, remat="full"), "all 2 gradients equal"),
    "bfloat16": (lambda: verify_network(precision="bfloat16"), "the updated weights"),
    "plain-gradient": (lambda: verify_network(nnx.grad), "except through their effects"),
    "two-losses": (lambda: verify(lambda state, x: train(train(state, x), x)), "all 4 gradients"),
    "scan": (lambda: verify(in_scan_and_branch, codec=int8()), "the median gradient by 0."),
    "while": (lambda: verify(in_while_loop, codec=int8()), "what codec= does"),
    "argmax": (lambda: verify(evaluate_with_ties, precision="bfloat16"), "compared: the results"),
    "admm": (
        lambda: verify(tx=ADMM, mesh={"data": 2, "fsdp": 2}, workers="data"),
        "not compared: consensus_admm itself",
    ),
    "collectives": (
        lambda: verify(with_own_collectives, workers="data", loss_per_part=True),
        "2 workers of one device each",
    ),
    "constraint": (lambda: verify_on_own_mesh("constraint"), "one device"),
    "explicit": (lambda: verify_on_own_mesh("out_sharding"), "one device"),
    "shard-map": (lambda: verify_on_own_mesh("shard_map"), "one device"),
}


@pytest.mark.parametrize("name", CORRECT)
def test_a_correct_step_passes(name):
    run, message = CORRECT[name]
    result = run()
    assert isinstance(result, jdml.trainer.Verification)
    assert result
    assert message in str(result)


def double(tree):
    return jax.tree.map(lambda x: 2 * x, tree)


def replacing(old, new):
    def replace(equation):
        return [equation.replace(primitive=new) if equation.primitive is old else equation]

    return lambda jaxpr: rewrite_jaxpr(jaxpr, replace)


def on_half_the_batch(loss):
    def repeat_half(x):
        return jnp.concatenate([x[: len(x) // 2]] * 2)

    return lambda weights, shared, batch, key: loss(weights, shared, [repeat_half(*batch)], key)


DOUBLED = PlannedGradient, "_constrain_like_weights", double
# name → a function and what happens to its result, the step's options, and the message
FAULTS = {
    "factor": (DOUBLED, {"tx": WARM_UP}, "2 of 2 gradients differ"),
    "bfloat16": (DOUBLED, {"precision": "bfloat16"}, "2 of 2 gradients differ"),
    "workers": (DOUBLED, {"tx": ADMM, "workers": "data"}, "2 of 2 gradients differ"),
    "exchange": ((PlannedGradient, "_exchange", double), {"codec": int8()}, "harms 2 of 2"),
    "nan": (
        (PlannedGradient, "_exchange", lambda tree: jax.tree.map(lambda x: x * jnp.nan, tree)),
        {"codec": int8()},
        "harms 2 of 2",
    ),
    "examples": (
        (planned_gradient, "apply_all_passes", on_half_the_batch),
        {"codec": int8()},
        "2 of 2 gradients differ",
    ),
    "dropped": (
        (program, "find_used_gradients", lambda used: dict.fromkeys(used, (0,))),
        {},
        "the update of state/0/1",
    ),
    "optimizer": (
        (program, "cast_outer_layers", replacing(jax.lax.sqrt_p, jax.lax.cbrt_p)),
        {"tx": optax.adam(1e-6)},
        "different: the update of",
    ),
    "returned-gradients": (
        (program, "cast_outer_layers", replacing(jax.lax.tanh_p, jax.lax.sin_p)),
        {"function": lambda state, x: jax.grad(lambda w: 1e-3 * loss_fn(w, x))(state[0])},
        "differs from one device",
    ),
    "evaluation": (
        (program, "cast_outer_layers", replacing(jax.lax.tanh_p, jax.lax.sin_p)),
        {"function": lambda state, x: mlp(state[0], x)},
        "differs from one device; different: the result 0",
    ),
}


@pytest.mark.parametrize("name", FAULTS)
def test_a_broken_pass_is_found(name, monkeypatch):
    (owner, attribute, damage), options, message = FAULTS[name]
    sound = getattr(owner, attribute)
    monkeypatch.setattr(owner, attribute, lambda *args, **kwargs: damage(sound(*args, **kwargs)))
    with pytest.warns(UserWarning, match=message):
        assert not verify(**options)


@pytest.mark.parametrize("owner", ["jdml.jit", "mean_gradients"])
def test_a_harmed_weight_is_named_with_its_remedy(owner):
    def loss(weights, x):  # One feature has other units, and sets the scale of all blocks.
        unscaled = x * np.float32([[1e4] + [1] * 7])
        return ((unscaled @ weights[0] / 1e4 @ weights[1] - x) ** 2).mean()

    def run(uncompressed):
        if owner == "jdml.jit":
            step = functools.partial(train, loss=loss)
            return verify(step, codec=int8(), uncompressed=uncompressed)
        mean = mean_gradients("data", error_feedback(int8()), uncompressed=uncompressed)
        tx = optax.chain(mean, ADAM)
        return verify(functools.partial(train, tx=tx, loss=loss), tx, workers="data")

    with pytest.warns(UserWarning, match=rf"uncompressed=.*\^0\$.* to {owner}"):
        result = run(None)
    assert not result
    assert result.harmed == ["0"]
    assert run("^0$")


def test_nothing_changes_and_bad_calls_are_refused(caplog):
    reports = []

    def function(model, optimizer, average, x, tolerance):
        jax.debug.callback(reports.append, tolerance)
        train_network(model, optimizer, average, x)

    step = jdml.jit(function, TWO, donate_argnums=(0, 1, 2), static_argnames="tolerance")
    state = step.init(create_network, X, tolerance=3)
    before = jax.tree.map(np.array, arrays_of(state))
    assert step.verify(*state, X, tolerance=3)
    np.testing.assert_equal(jax.device_get(arrays_of(state)), before)
    assert not reports
    with jax.log_compiles():
        step(*state, X, tolerance=3)
    assert "compilation of jit(function)" not in caplog.text

    with pytest.raises(ValueError, match="needs arrays"):
        step.verify(*state, jax.ShapeDtypeStruct(X.shape, X.dtype), tolerance=3)
