"""Tests that every aggregation method must pass; the methods are listed in ``methods.py``."""

import functools
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jdml.sharding import make_mesh
from jdml.testing import check_method
from jdml.train import make_step, muon_dimensions
from tests.aggregate.methods import METHODS
from tests.train.problems import BATCH, make_batch, pytree_problem

MESHES = {
    "one worker": {"data": 1, "model": 2},
    "data": {"data": 4},
    "data×fsdp×model": {"data": 2, "fsdp": 2, "model": 2},
}


def in_numpy(f):
    """As one program, with results that the references go on with in NumPy."""
    compiled = jax.jit(f)
    return lambda *args: jax.device_get(compiled(*args))


INNER = optax.GradientTransformation(*map(in_numpy, optax.adamw(1e-2)))
NUM_STEPS = 5  # an odd number: the last round of local steps is cut short


A_FEW = (
    "mean_gradients int8 with error feedback",
    "average_params H=2",
    "backup_workers, one missing",
    "parameter_server",
    "gossip",
    "choco",
    "adasum",
    "dgc, all sent",
)
CODECS = ("int8", "PowerSGD", "feedback")
FAST = [n for n in METHODS if n in A_FEW or not (n == "dgc" or any(c in n for c in CODECS))]
# Codecs for gradients, for parameters and over a graph. Other methods use codecs in the same ways.
COMPARED = [
    *FAST,
    "mean_gradients int8",
    "average_params int8 with error feedback",
    "choco int8",
]


def each_method(quick):
    """Runs the tests of a method one after the other, so that they share compiled programs."""
    names = [n if n in quick else pytest.param(n, marks=pytest.mark.slow) for n in METHODS]
    return pytest.mark.parametrize("name", names, scope="module")


class Run(NamedTuple):
    mesh: Any
    problem: Any
    init: Any
    step: Any


@functools.cache
def build(name: str, mesh_name: str) -> Run:
    """Compiles one program for all tests of a method on a mesh."""
    shape = MESHES[mesh_name]
    mesh = make_mesh(shape, devices=jax.devices()[: int(np.prod(list(shape.values())))])
    problem = pytree_problem(mesh)
    axes = ("fsdp",) if "fsdp" in shape else ()
    tx = METHODS[name].make(optax.adamw(1e-2))
    init, step = make_step(problem.loss_fn, tx, mesh, specs=problem.specs, batch_axes=axes)
    return Run(mesh, problem, init, step)


@functools.cache
def gradient_of(num_workers):
    loss_fn = pytree_problem(make_mesh({"data": 1}, devices=jax.devices()[:1])).loss_fn
    size = BATCH // num_workers
    grad = in_numpy(jax.grad(lambda p, b: loss_fn(p, b, None)[0]))

    def gradient(params, step, worker):
        part = slice(worker * size, (worker + 1) * size)
        batch = {name: np.asarray(x)[part] for name, x in make_batch(step).items()}
        return grad(params, batch)

    return gradient


def run(init, step, problem, num_steps=NUM_STEPS, state=None):
    state = init(problem.params, 0) if state is None else state
    for i in range(num_steps):
        state, metrics = step(state, make_batch(i))
    return state, metrics


def is_key(x):
    return jnp.issubdtype(x.dtype, jax.dtypes.prng_key)


def check_numbers(name, mesh_name):
    mesh, problem, init, step = build(name, mesh_name)
    num_workers = mesh.shape["data"]
    state, _ = run(init, step, problem)
    params = jax.device_get(problem.params)
    gradient = gradient_of(num_workers)
    expected = METHODS[name].reference(gradient, INNER, params, num_workers, NUM_STEPS)
    # A single worker exchanges nothing, so codecs have no effect.
    atol = 1e-5 if num_workers == 1 else METHODS[name].tolerance
    for k in range(num_workers):
        for (path, x), y in zip(
            jax.tree_util.tree_leaves_with_path(state.params),
            jax.tree.leaves(expected[k]),
            strict=True,
        ):
            mine = x[k] if x.ndim > y.ndim else x
            np.testing.assert_allclose(mine, y, atol=atol, err_msg=str((k, path)))


@pytest.mark.slow
@each_method(COMPARED)
@pytest.mark.parametrize("mesh_name", ["one worker", "data"])
def test_equals_its_dense_reference(name, mesh_name):
    check_numbers(name, mesh_name)


@pytest.mark.quick("parameter_server")
@each_method(A_FEW)
def test_equals_its_dense_reference_beside_other_axes(name):
    check_numbers(name, "data×fsdp×model")


@pytest.mark.slow
def test_diloco_with_muon_orthogonalises_each_workers_whole_matrices():
    muon = optax.contrib.muon(1e-2, muon_weight_dimension_numbers=muon_dimensions)
    mesh = make_mesh(MESHES["data×fsdp×model"])
    problem, method = pytree_problem(mesh), METHODS["DiLoCo"]
    tx = method.make(muon)
    init, step = make_step(problem.loss_fn, tx, mesh, specs=problem.specs, batch_axes=("fsdp",))
    state, _ = run(init, step, problem)
    inner = optax.GradientTransformation(*map(in_numpy, muon))
    models = method.reference(gradient_of(2), inner, jax.device_get(problem.params), 2, NUM_STEPS)
    for found, *expected in zip(*map(jax.tree.leaves, (state.params, *models)), strict=True):
        np.testing.assert_allclose(found, np.stack(expected), atol=method.tolerance)


@pytest.mark.slow
@each_method(A_FEW)
def test_one_worker_is_the_inner_optimiser_alone(name):
    if not METHODS[name].lone_worker_is_inner:
        pytest.skip("it acts on a lone worker too")
    _, problem, init, step = build(name, "one worker")
    state, _ = run(init, step, problem)
    params = jax.device_get(problem.params)
    opt_state, gradient = INNER.init(params), gradient_of(1)
    for i in range(NUM_STEPS):
        updates, opt_state = INNER.update(gradient(params, i, 0), opt_state, params)
        params = jax.tree.map(np.add, params, updates)
    for x, y in zip(jax.tree.leaves(state.params), jax.tree.leaves(params), strict=True):
        np.testing.assert_allclose(np.asarray(x).reshape(y.shape), y, atol=1e-6)


@pytest.mark.quick("parameter_server")
@each_method(A_FEW)
def test_state_keeps_shapes_dtypes_and_shardings(name):
    _, problem, init, step = build(name, "data×fsdp×model")

    def layout(state):
        return [(x.shape, x.dtype, x.sharding, x.aval.weak_type) for x in jax.tree.leaves(state)]

    state = init(problem.params, 0)
    before = layout(state)
    assert len(before) == len(jax.tree.leaves(init.abstract(problem.params)))
    state, _ = run(init, step, problem, num_steps=2, state=state)
    assert layout(state) == before
    for x in jax.tree.leaves(state):
        assert is_key(x) or np.isfinite(np.asarray(x, np.float32)).all()


# A variance that is frozen after two steps needs a large eps, which the other forms of Adam have.
@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name in METHODS if not name.endswith("adam, exact")])
def test_learns_and_resumes_on_every_mesh_and_beside_a_mask(name):
    check_method(METHODS[name].make(optax.sgd(0.1)))
