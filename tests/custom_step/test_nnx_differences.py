"""Where NNX's behavior differs from JAX's, jdml follows NNX, and offers the other."""

import contextlib
import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import jdml
from jdml.sharding import jit_step
from tests.custom_step.programs import normal

pytestmark = pytest.mark.slow

X = normal(8, 4) + 5
MESH = {"data": 8}
TREE_MODES = [nnx.set_graph_mode, nnx.set_graph_updates]


@contextlib.contextmanager
def warns_once(match):
    with pytest.warns(jdml.ResultWarning, match=match) as caught:
        yield
    assert [warning.filename for warning in caught] == [__file__]


def loss_fn(model, x):
    return (model(x) ** 3).mean()


@pytest.mark.parametrize("jit", [jdml.jit, jit_step])
def test_a_changed_state_that_is_not_returned(jit):
    def run(jit, prepare=lambda state: state):
        graphdef, state = nnx.split(nnx.BatchNorm(4, rngs=nnx.Rngs(0)))
        jit(lambda state, x: loss_fn(nnx.merge(graphdef, prepare(state)), x))(state, X)
        return state["mean"][...]

    jit = functools.partial(jit, mesh=MESH)
    with warns_once(r"state = nnx.clone\(state\)"):
        np.testing.assert_allclose(run(jit), run(nnx.jit), rtol=1e-5)
    np.testing.assert_array_equal(run(jit, nnx.clone), run(jax.jit))
    np.testing.assert_allclose(
        run(functools.partial(jdml.jit, graph=True)), run(nnx.jit), rtol=1e-5
    )


def test_a_differentiated_state_that_the_loss_changes():
    def run(grad, prepare=lambda state: state):
        graphdef, state = nnx.split(nnx.BatchNorm(4, rngs=nnx.Rngs(0)))
        grad(lambda state: loss_fn(nnx.merge(graphdef, prepare(state)), X))(state)
        return state["mean"][...]

    with warns_once(r"begin the loss with state = nnx.clone\(state\)"):
        assert run(jdml.grad).all()
    assert run(functools.partial(jdml.grad, graph=True)).all()
    assert not run(jdml.grad, nnx.clone).any()


def return_from_step(jit):
    return lambda get: jit(lambda model, x: (loss_fn(model, x), get(model)))


def return_from_loss(**options):
    return lambda get: jdml.grad(lambda m, x: (loss_fn(m, x), get(m)), has_aux=True, **options)


@pytest.mark.parametrize(
    ("make", "make_explicit"),
    [
        (return_from_step(jdml.jit), return_from_step(jdml.jit(graph=True))),
        (return_from_step(functools.partial(jit_step, mesh=MESH)), return_from_step(nnx.jit)),
        (return_from_loss(), return_from_loss(graph=True)),
    ],
    ids=["jit", "jit_step", "grad"],
)
def test_a_returned_state_that_shares_variables(make, make_explicit):
    def follows_model(function):
        model = nnx.Linear(4, 4, rngs=nnx.Rngs(0))
        _, state = function(model, X)
        model.bias[...] += 1
        return state["bias"][...].all()

    with warns_once(r"at '.*/bias'.* return nnx.clone"):
        assert follows_model(make(nnx.state))
    assert follows_model(make_explicit(nnx.state))
    assert not follows_model(make(lambda model: nnx.clone(nnx.state(model))))


def test_the_functional_style_gets_no_warning():
    graphdef, *state = nnx.split(nnx.BatchNorm(4, rngs=nnx.Rngs(0)), nnx.Param, ...)

    def step(params, statistics, x):
        def with_statistics(params):
            model = nnx.merge(graphdef, params, statistics, copy=True)
            return loss_fn(model, x), nnx.state(model, nnx.BatchStat)

        grads, statistics = jdml.grad(with_statistics, has_aux=True)(params)
        return optax.apply_updates(params, grads), statistics

    actual = jdml.jit(step, MESH)(*state, X)
    np.testing.assert_allclose(actual[1]["mean"][...], X.mean(0) / 100, rtol=1e-4)


def train(lib, jit, make_layer, returns_norm=True, **options):
    rngs = nnx.Rngs(0)
    model = nnx.Sequential(nnx.Linear(4, 4, rngs=rngs), make_layer(rngs=rngs))
    optimizer = nnx.Optimizer(model, optax.sgd(1e-4), wrt=nnx.Param)

    @jit
    def step(model, optimizer, x):
        loss, grads = lib.value_and_grad(loss_fn, **options)(model, x)
        optimizer.update(model, grads)
        return optax.tree.norm(grads) if returns_norm else loss

    return [step(model, optimizer, X) for _ in range(2)]


FROZEN_NORM = functools.partial(nnx.BatchNorm, 4, use_running_average=True)


@pytest.mark.parametrize("set_mode", TREE_MODES, ids=["graph", "graph_updates"])
@pytest.mark.parametrize(
    ("make_layer", "returns_norm"),
    [
        (functools.partial(nnx.Dropout, 0.5), True),
        (functools.partial(nnx.BatchNorm, 4), True),
        (FROZEN_NORM, False),
    ],
    ids=["dropout", "zero gradient", "unused gradient"],
)
def test_the_tree_mode_trains_as_the_graph_mode_if_no_statistic_has_a_used_gradient(
    make_layer, returns_norm, set_mode
):
    expected = train(nnx, nnx.jit, make_layer, returns_norm)
    with set_mode(False):
        np.testing.assert_allclose(train(jdml, jdml.jit, make_layer, returns_norm), expected, 1e-3)


@pytest.mark.parametrize("jit", [jdml.jit, nnx.jit], ids=["jdml", "nnx"])
@pytest.mark.parametrize("set_mode", TREE_MODES, ids=["graph", "graph_updates"])
def test_a_gradient_of_statistics_in_tree_mode(set_mode, jit):
    of_params = train(nnx, nnx.jit, FROZEN_NORM)
    with set_mode(False):
        of_all = train(nnx, nnx.jit, FROZEN_NORM)
        np.testing.assert_allclose(train(jdml, jit, FROZEN_NORM), of_all, 1e-4)
        np.testing.assert_allclose(train(jdml, jit, FROZEN_NORM, graph_updates=False), of_all, 1e-4)
        filtered = train(jdml, jit, FROZEN_NORM, graph=True, graph_updates=True)
    np.testing.assert_allclose(filtered, of_params, 1e-4)
    assert not jnp.allclose(of_all[0], of_params[0], 1e-3)
