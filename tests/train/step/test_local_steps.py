"""``local_steps=True``: the numbers of an ordinary step, and no collective between rounds."""

import functools
import io

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from rich.console import Console

from jdml import aggregate
from jdml.aggregate import average_params, mean_gradients
from jdml.communicate import error_feedback
from jdml.communicate.codecs import int8
from jdml.communicate.topology import ring
from jdml.sharding import collectives, make_mesh
from jdml.train import dynamic_loss_scale, make_step, run
from jdml.train.step.consensus import find_equal_leaves
from tests.train.weighted_regression import PARAMS, SGD, batch_at, loss_fn

LOCAL = optax.chain(SGD, average_params("data", 3))
CODEC = error_feedback(int8(16))
METHODS = {
    "local": LOCAL,
    "diloco": optax.chain(SGD, average_params("data", 3, optax.sgd(0.7, 0.9), CODEC)),
    "streaming": optax.chain(SGD, aggregate.streaming_diloco("data", 4, 2, SGD, delay=1)),
    "sparse": optax.chain(SGD, aggregate.sparse_loco("data", 3, 0.5)),
    "bmuf": optax.chain(SGD, aggregate.bmuf("data", 3)),
    "elastic": optax.chain(SGD, aggregate.elastic_average("data", 3, 0.2)),
    "admm": aggregate.consensus_admm(SGD, "data", 0.1, 3),
    "gossip": optax.chain(SGD, aggregate.gossip("data", ring, 3)),
    "zero-one": aggregate.zero_one_adam("data", 0.01, 1, double_every=1, max_interval=3),
}


@functools.cache
def mesh_of(**sizes):
    return make_mesh(sizes, devices=jax.devices()[: np.prod(list(sizes.values()))])


def in_every_step(made, batch):
    """The axes of the collectives outside of all branches."""
    compiled = made.step.lower(made.init.abstract(PARAMS), batch).compile()
    listed = collectives(compiled, made.step.mesh)
    assert any(c.branches for c in listed)
    return {axis for c in listed if not c.branches for axis in c.axes}


def trained(made, batches):
    state, calls = made.init(PARAMS), []
    for batch in batches:
        state, metrics = jax.block_until_ready(made.step(state, batch))
        calls.append(metrics)
    return jax.device_get((state.params, state.opt_state)), made.step.mean_metrics(calls)


def assert_close(found, expected):
    """The two programs add the same f32 terms in different orders."""
    assert_ = functools.partial(np.testing.assert_allclose, rtol=1e-5, atol=1e-6)
    jax.tree.map(assert_, found, expected)


def check(tx, mesh, workers="data", apart="data", **options):
    per_call = options.get("steps_per_call", 1)
    batches = [batch_at(i) for i in range(4)]
    if per_call > 1:
        batches = [jax.tree.map(lambda *xs: np.stack(xs), *batches[i : i + 2]) for i in (0, 2)]
    local, usual = (
        make_step(loss_fn, tx, mesh, workers, local_steps=x, **options) for x in (True, False)
    )
    assert apart not in in_every_step(local, batches[0])
    assert apart in in_every_step(usual, batches[0])
    assert_close(trained(local, batches), trained(usual, batches))


@pytest.mark.slow
@pytest.mark.parametrize("name", METHODS)
def test_a_method_communicates_only_in_rounds(name):
    check(METHODS[name], mesh_of(data=4))


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [
        {"mapping": "vmap", "zero": 3, "accumulate": 2, "skip_not_finite": True},
        {"mapping": "shard_map", "steps_per_call": 2, "frozen": "b", "skip_not_finite": True},
    ],
)
def test_with_other_options(options):
    check(LOCAL, mesh_of(data=2, fsdp=2), batch_axes=("fsdp",), **options)


@pytest.mark.slow
def test_workers_in_lockstep_are_weighed_without_the_others():
    tx = optax.chain(mean_gradients("data"), SGD, average_params("slice", 3))
    check(tx, mesh_of(slice=2, data=2), ("slice", "data"), "slice")


@pytest.mark.slow
def test_a_worker_skips_its_own_gradient():
    made = make_step(loss_fn, LOCAL, mesh_of(data=4), local_steps=True, skip_not_finite=True)
    bad, empty = ([batch_at(i) for i in range(4)] for _ in range(2))
    bad[2]["x"][5] = np.nan  # in the step of a round
    empty[2]["weight"][4:8] = 0
    state, metrics = trained(made, bad)
    assert [row["skipped"] for row in metrics] == [0, 0, 1, 0]
    assert np.isnan(metrics[2]["loss"])
    jax.tree.map(np.testing.assert_array_equal, state, trained(made, empty)[0])


@pytest.mark.slow
def test_a_chain_that_reads_the_loss_gets_the_mean_and_the_run_says_so(tmp_path):
    tx = optax.chain(optax.polyak_sgd(), average_params("data", 3))
    results, said = [], []
    for local in (True, False):
        made = make_step(loss_fn, tx, mesh_of(data=4), local_steps=local)
        console = Console(file=io.StringIO())
        results.append(run(made, PARAMS, batch_at, tmp_path / str(local), 4, console=console))
        said.append("not local" in console.file.getvalue())
    assert said == [True, False]
    assert_close(results[0].params, results[1].params)


@pytest.mark.parametrize(
    ("tx", "options", "named"),
    [
        (LOCAL, {"model_state": "mean"}, "model_state='mean'"),
        (SGD, {"in_backward": mean_gradients("data")}, "in_backward"),
        (dynamic_loss_scale(SGD, "data"), {}, "dynamic_loss_scale"),
    ],
)
def test_what_cannot_be_local_is_refused(tx, options, named):
    with pytest.raises(ValueError, match=f"local_steps=True does not work with {named}"):
        make_step(loss_fn, tx, mesh_of(data=4), local_steps=True, **options).init.abstract(PARAMS)


@pytest.mark.slow
def test_checksums_tell_which_arrays_all_workers_share():
    mesh = mesh_of(data=2, fsdp=2)
    same = np.tile(np.arange(8, dtype=np.float32).reshape(2, 4), (2, 1, 1))
    swapped, nudged = same.copy(), same.copy()
    swapped[1] = swapped[1, ::-1]
    nudged[1, 1, 1] = np.nextafter(nudged[1, 1, 1], np.float32(9))
    arrays = dict(enumerate([same, swapped, nudged, same.astype(jnp.bfloat16)]))
    found = find_equal_leaves(
        mesh, "data", jax.device_put(arrays, jax.NamedSharding(mesh, jax.P("data", "fsdp")))
    )
    assert list(found) == [0, 3]
    np.testing.assert_array_equal(found[0], same[0])
    assert found[0].sharding.shard_shape((2, 4)) == (1, 4)
