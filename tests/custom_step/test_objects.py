"""A step changes, creates and returns NNX objects as it does in plain Flax."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx
from jax.sharding import PartitionSpec as P

import jdml
from jdml.sharding import Rules, jit_step
from tests.custom_step.programs import SGD, normal
from tests.support.marks import expects_nnx_behavior

pytestmark = pytest.mark.slow

X = normal(8, 4)
JITS = {"jit": jdml.jit, "jit_step": jit_step}


class Layer(nnx.Module):
    def __init__(self, seed, activation=jnp.tanh, **metadata):
        self.kernel = nnx.Param(jnp.asarray(normal(4, 4, seed=seed)), **metadata)
        self.activation = activation

    def __call__(self, x):
        return self.activation(x @ self.kernel[...])


class Model(nnx.Module):
    def __init__(self):
        self.first = Layer(0)
        self.second = Layer(1, jnp.sin)
        self.dropouts = nnx.List([nnx.Dropout(0.0)])
        self.mean = nnx.BatchStat(jnp.zeros(4))

    def __call__(self, x):
        self.mean[...] += x.mean(0)
        return self.second(self.first(x)).mean()


def swap_layers(model):
    model.first, model.second = model.second, model.first


EFFECTS = {
    "eval": lambda model: model.eval(),
    "activation": lambda model: setattr(model.first, "activation", jnp.cos),
    "new attribute": lambda model: setattr(model, "sizes", (1, 2)),
    "deleted attribute": lambda model: vars(model).pop("dropouts", None),
    "appended layer": lambda model: model.dropouts.append(nnx.Dropout(0.5)),
    "swapped layers": swap_layers,
    "replaced layer": lambda model: setattr(model, "first", Layer(2, jnp.cos)),
    "variable type": lambda model: setattr(model, "mean", nnx.Cache(model.mean[...])),
    "metadata": lambda model: model.mean.set_metadata(tag="seen"),
    "returns parts": lambda model: (model.first, model.mean, nnx.state(model, nnx.Param)),
    "returns a view": lambda model: (swap_layers(model), nnx.view(model, deterministic=True)),
    "returns new objects": lambda _: {"b": (new := Model()), "a": [new.mean, nnx.List([new])]},
}


class Values:
    def __init__(self, array):
        self.array = np.asarray(array)

    def __eq__(self, other):
        return np.allclose(self.array, other.array, atol=1e-6)  # for another order of summation


def describe(tree):
    """Lists attributes and values. An object that is shared appears only at its first path."""
    found = {}
    for path, x in nnx.iter_graph(tree):
        if isinstance(x, nnx.Variable):
            found[path] = type(x), x.get_metadata("tag", None), Values(x[...])
        elif isinstance(x, nnx.Pytree):
            found[path] = type(x)
        elif not any(str(key).startswith("_") for key in path) and jax.tree_util.all_leaves([x]):
            found[path] = x
    return found


def run_twice(step):
    model = Model()
    parts = model.first, model.second
    return [describe((model, parts, step(model, X))) for _ in range(2)]


@pytest.mark.parametrize("jit", JITS)
@pytest.mark.parametrize("name", EFFECTS)
@expects_nnx_behavior
def test_a_step_has_the_effects_that_it_has_without_jdml(name, jit):
    def step(model, x):
        model(x)
        return EFFECTS[name](model)

    assert run_twice(JITS[jit](step, {"data": 8})) == run_twice(step)


@pytest.mark.parametrize("name", EFFECTS)
@expects_nnx_behavior
def test_a_loss_has_the_effects_that_it_has_under_nnx_grad(name):
    def loss_fn(model, x):
        return model(x), EFFECTS[name](model)

    step = jdml.jit(jdml.grad(loss_fn, has_aux=True), {"data": 2}, accumulate=2)
    assert run_twice(step) == run_twice(nnx.grad(loss_fn, has_aux=True))


def test_a_closed_over_teacher_stays_usable_after_a_loss_changes_the_student():
    def loss_fn(model, teacher, x):
        model.eval()
        return model(teacher(x))

    teacher = Layer(3)
    jdml.jit(lambda model, x: jdml.grad(loss_fn)(model, teacher, x))(Model(), X)
    teacher.activation = jnp.sin  # Flax refuses this if the object belongs to another trace.
    np.testing.assert_allclose(teacher(X), np.sin(X @ normal(4, 4, seed=3)), atol=1e-6)


@pytest.mark.parametrize("jit", JITS)
def test_a_change_that_cannot_be_applied_is_named(jit):
    def tie(model):
        model.first.kernel = model.second.kernel

    model = Model()
    with pytest.raises(ValueError, match="adds or removes variables"):
        JITS[jit](tie, {"data": 8})(model)
    assert describe(model) == describe(Model())


@pytest.mark.parametrize("jit", JITS)
def test_an_array_in_a_new_attribute_is_kept_as_under_nnx_jit(jit):
    def stash(model, x):
        model.last = 2 * x

    model, step = Model(), JITS[jit](stash, {"data": 8})
    for x in np.ones(8), np.arange(8.0):
        step(model, x)
        np.testing.assert_array_equal(model.last, 2 * x)


@pytest.mark.parametrize("jit", JITS)
@pytest.mark.parametrize("way", ["Auto", "Explicit", "rules", "variable's rules"])
def test_created_weights_follow_their_annotations(way, jit):
    metadata = {"out_sharding": (None, "mlp" if "rules" in way else "model")}
    if way == "variable's rules":
        metadata["sharding_rules"] = (("mlp", "model"),)

    def create():
        model = Layer(0, **metadata)
        norms = jax.tree.map(jnp.linalg.norm, nnx.state(model))  # with the same annotation
        return model, nnx.Optimizer(model, SGD, wrt=nnx.Param), norms

    axis_type = jax.sharding.AxisType["Explicit" if way == "Explicit" else "Auto"]
    mesh = jax.make_mesh((1, 2), ("data", "model"), (axis_type, axis_type))
    rules = Rules(mlp="model") if way == "rules" else None
    with jax.set_mesh(mesh):
        model, optimizer, _ = JITS[jit](create, mesh, rules=rules)()
    for x in jax.tree.leaves((model, optimizer.opt_state)):
        assert x.sharding.spec == P(None, "model")
    np.testing.assert_array_equal(jax.tree.leaves(model)[0], normal(4, 4))
