"""Tests that every aggregation method must pass; the methods are listed in ``methods.py``."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jdml.sharding import make_mesh
from jdml.train import Checkpointer, make_step, muon_dimensions
from tests.aggregate.methods import METHODS
from tests.support.sharded import assert_step_split, assert_weights_split
from tests.train.problems import BATCH, make_batch, pytree_problem

MESHES = {
    "one worker": {"data": 1, "model": 2},
    "data×model": {"data": 4, "model": 2},
    "data×fsdp×model": {"data": 2, "fsdp": 2, "model": 2},
}


def in_numpy(f):
    """As one program, with results that the references go on with in NumPy."""
    compiled = jax.jit(f)
    return lambda *args: jax.device_get(compiled(*args))


INNER = optax.GradientTransformation(*map(in_numpy, optax.adamw(1e-2)))
NUM_STEPS = 5  # an odd number: the last round of local steps is cut short


# The entry of each function that has the most state. It is resumed from a checkpoint, and runs
# under ``optax.masked``, where it gets only some of the leaves.
ONE_OF_EACH = (
    "mean_gradients int8 with error feedback",
    "mean_gradients PowerSGD",
    "DiLoCo int8",
    "adasum",
    "backup_workers with error feedback",
    "EASGD int8",
    "consensus_admm int8 with error feedback",
    "streaming DiLoCo, delayed and mixed",
    "sparse_loco",
    "parameter_server int8 with error feedback",
    "gossip int8",
    "choco int8",
    "push_sum",
    "one_bit_adam int8 with error feedback",
    "zero_one_adam int8 with error feedback",
    "dgc, all sent",
)
# These have a state that none of those has.
RESUMED = (
    *ONE_OF_EACH,
    "average_params int8 with error feedback",
    "parameter_server, Downpour",
    "zero_one_adam, exact",
    "dgc",
)
# They take no path that the other entries of their function do not take.
REPEATED = ("mean_gradients int8", "DiLoCo", "gossip")
# A lone worker must skip its codec. The other functions leave that to the same exchanges as these.
ALONE = (
    "mean_gradients int8 with error feedback",
    "mean_gradients PowerSGD",
    "DiLoCo int8",
    "adasum",
    "backup_workers with error feedback",
    "sparse_loco",
    "parameter_server int8 with error feedback",
    "gossip int8",
    "choco int8",
    "dgc, all sent",
)
# Between two workers all graphs are the same, and only one is left beside a missing worker.
OF_FOUR = ("gossip", "push_sum", "choco", "backup_workers")


def build(tx, mesh_name):
    shape = MESHES[mesh_name]
    mesh = make_mesh(shape, devices=jax.devices()[: int(np.prod(list(shape.values())))])
    problem, axes = pytree_problem(mesh), ("fsdp",) if "fsdp" in shape else ()
    init, step = make_step(problem.loss_fn, tx, mesh, specs=problem.specs, batch_axes=axes)
    return problem.params, init, step


def with_bias(tree, bias):
    return tree | {"in": tree["in"] | {"bias": bias}}


def without_the_bias(tx, params):
    """``tx`` for all leaves but the bias, which is frozen."""
    chosen = with_bias(jax.tree.map(lambda _: True, params), False)
    others = jax.tree.map(lambda is_chosen: not is_chosen, chosen)
    return optax.chain(optax.masked(tx, chosen), optax.masked(optax.set_to_zero(), others))


@functools.cache
def plain_problem():
    problem = pytree_problem(make_mesh({"data": 1}, devices=jax.devices()[:1]))
    grad = in_numpy(jax.grad(lambda p, b: problem.loss_fn(p, b, None)[0]))
    return jax.device_get(problem.params), grad


def reference(name, num_workers, inner=INNER, masked=False):
    """The parameters of each worker after ``NUM_STEPS``."""
    (params, grad), size = plain_problem(), BATCH // num_workers
    bias = params["in"]["bias"]

    def whole(tree):
        return with_bias(tree, bias) if masked else tree

    def part(tree):
        return with_bias(tree, None) if masked else tree

    def gradient(params, step, worker):
        rows = slice(worker * size, (worker + 1) * size)
        batch = {name: np.asarray(x)[rows] for name, x in make_batch(step).items()}
        return part(grad(whole(params), batch))

    models = METHODS[name].reference(gradient, inner, part(params), num_workers, NUM_STEPS)
    return list(map(whole, models))


def run(step, state, steps=range(NUM_STEPS)):
    for i in steps:
        state, _ = step(state, make_batch(i))
    assert_weights_split(state.params, step.mesh)
    return state


def is_key(x):
    return jnp.issubdtype(x.dtype, jax.dtypes.prng_key)


def layout(state):
    return [(x.shape, x.dtype, x.sharding, x.aval.weak_type) for x in jax.tree.leaves(state)]


def assert_close(params, models, atol):
    for k, model in enumerate(models):
        leaves = jax.tree_util.tree_leaves_with_path(params)
        for (path, x), y in zip(leaves, jax.tree.leaves(model), strict=True):
            mine = np.asarray(x)[k] if x.ndim > y.ndim else x
            np.testing.assert_allclose(mine, y, atol=atol, err_msg=str((k, path)))


@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name in METHODS if name not in REPEATED])
def test_equals_its_reference_keeps_its_layout_and_resumes(name, tmp_path):
    """All on one compiled program, beside other mesh axes."""
    mesh_name = "data×model" if name.startswith(OF_FOUR) else "data×fsdp×model"
    tx, masked = METHODS[name].make(optax.adamw(1e-2)), name in ONE_OF_EACH
    params, init, step = build(
        without_the_bias(tx, plain_problem()[0]) if masked else tx, mesh_name
    )
    state, abstract = init(params, 0), init.abstract(params)
    before = layout(state)
    assert len(before) == len(jax.tree.leaves(abstract))

    starts = [run(step, state, range(3))]  # within a round
    if name in RESUMED:
        with Checkpointer(tmp_path) as checkpointer:
            checkpointer.save(3, starts[0], wait=True)
            starts.append(checkpointer.restore(abstract).state)
    state, *resumed = (run(step, start, range(3, NUM_STEPS)) for start in starts)

    expected = reference(name, MESHES[mesh_name]["data"], masked=masked)
    assert_close(state.params, expected, METHODS[name].tolerance)
    assert layout(state) == before
    assert_step_split(step, state, make_batch(0))
    for x, *others in zip(*map(jax.tree.leaves, (state, *resumed)), strict=True):
        assert is_key(x) or np.isfinite(np.asarray(x, np.float32)).all()
        assert is_key(x) or all(np.array_equal(x, y) for y in others)


@pytest.mark.slow
@pytest.mark.parametrize("name", ALONE)
def test_one_worker_equals_the_reference(name):
    params, init, step = build(METHODS[name].make(optax.adamw(1e-2)), "one worker")
    # A single worker exchanges nothing, so codecs have no effect.
    assert_close(run(step, init(params, 0)).params, reference(name, 1), 1e-5)


@pytest.mark.slow
def test_diloco_with_muon_orthogonalises_each_workers_whole_matrices():
    muon = optax.contrib.muon(1e-2, muon_weight_dimension_numbers=muon_dimensions)
    params, init, step = build(METHODS["DiLoCo"].make(muon), "data×fsdp×model")
    models = reference("DiLoCo", 2, optax.GradientTransformation(*map(in_numpy, muon)))
    assert_close(run(step, init(params, 0)).params, models, METHODS["DiLoCo"].tolerance)
