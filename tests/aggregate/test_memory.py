"""The memory of every method: its documented state, and the temporaries of a compiled step."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jdml.aggregate
from jdml.communicate.frequency import delayed
from jdml.sharding import make_mesh
from jdml.train import make_step
from tests.aggregate.methods import METHODS

K = 4
INNER = 3  # adamw alone needs the parameters and two moments
# LLVM's optimizations do not affect buffers; without them compiling takes a third of the time.
FAST_COMPILE = {"xla_backend_optimization_level": 0, "xla_llvm_disable_expensive_passes": True}

# Copies of the parameters that each device stores in addition to those of adamw.
KEPT = {
    "mean_gradients": 0,
    "mean_gradients int8": 0,
    "mean_gradients int8 with error feedback": 1,  # the residual
    "average_params H=1": 0,
    "average_params H=2": 0,
    "average_params int8 with error feedback": 2,  # the anchor, the residual
    "DiLoCo": 2,  # the anchor, the outer momentum
    "DiLoCo int8": 2,
    "adasum": 0,
    "backup_workers, one missing": 0,
    "backup_workers with error feedback": 1,
    "EASGD": 1,  # the center
    "EASGD int8": 1,
    "consensus_admm": 2,  # z, the dual
    "consensus_admm int8 with error feedback": 3,
    "streaming DiLoCo": 2,
    "streaming DiLoCo, delayed and mixed": 3,  # and the fragment that is being sent
    "sparse_loco": 2,  # the anchor, the residual
    "sparse_loco, all sent": 2,
    "parameter_server": -2 + 2 / K,  # moments are divided into slices
    "parameter_server int8 with error feedback": -2 + 2 / K + 1 + 1 / K,  # both residuals
    "parameter_server, Downpour": -2 + 2 / K + 1 + 1 / K + 1,  # accumulated gradients, two slices
    "gossip": 0,
    "gossip, adapt then combine, one peer": 0,
    "gossip int8": 0,
    "choco": 2,  # the public copy, the neighbors' sum
    "choco int8": 2,
    "push_sum": 0,
    "push_sum, directed": 0,
    "mean_gradients PowerSGD": 1,  # the residual; its factors are counted below
    "average_params PowerSGD": 2,
    "one_bit_adam, exact": 0,  # replaces adamw
    "one_bit_adam int8 with error feedback": 1,
    "zero_one_adam, exact": 2,  # the progress of local steps, the anchor
    "zero_one_adam int8 with error feedback": 1,
    "dgc, all sent": 2,  # the velocity, the unsent gradients
    "dgc": 2,
}

# Copies that a step needs temporarily, in addition to the worker's own gradients.
WORKING = {
    "mean_gradients": 1,  # the mean, beside the worker's own gradients
    "average_params H=2": 1.5,
    "DiLoCo": 1.5,
    "adasum": 2,  # for a bucket of leaves: its chunks, and the sums of pairs
    "backup_workers, one missing": 1,
    "EASGD": 2,
    "consensus_admm": 1,
    "streaming DiLoCo": 0.5,
    "streaming DiLoCo, delayed and mixed": 1,
    "sparse_loco": 5.5,
    "parameter_server": 1,
    "parameter_server, Downpour": 2,
    "gossip": 2.5,
    "choco": 2,
    "push_sum": 3,
    "one_bit_adam, exact": 3,
    "zero_one_adam, exact": 4,
    "dgc, all sent": 1,
}

PARAMS = {
    "in": {"kernel": np.zeros((64, 96), np.float32), "bias": np.zeros(96, np.float32)},
    "out": {"kernel": np.zeros((96, 64), np.float32)},
    "scale": np.ones((), np.float32),
}
PARAMS = jax.device_put(PARAMS)
COPY = sum(x.nbytes for x in jax.tree.leaves(PARAMS))
# Small, so that gradients dominate. With one sample per worker XLA would compute gradients twice.
BATCH = jax.ShapeDtypeStruct((2 * K, 64), jnp.float32)


def loss_fn(params, batch, key):
    hidden = jnp.tanh(batch @ params["in"]["kernel"] + params["in"]["bias"])
    return jnp.mean((params["scale"] * (hidden @ params["out"]["kernel"])) ** 2), {}


def planned(tx):
    mesh = make_mesh({"data": K}, devices=jax.devices()[:K])
    init, step = make_step(loss_fn, tx, mesh, separate_models=True)
    return init.abstract(PARAMS), step


def device_bytes(tree):
    return sum(
        int(np.prod(x.sharding.shard_shape(x.shape))) * x.dtype.itemsize
        for x in jax.tree.leaves(tree)
    )


def analysed(tx):
    state, step = planned(tx)
    return state, step.lower(state, BATCH).compile(FAST_COMPILE).memory_analysis()


@pytest.mark.slow
def test_local_training_only_needs_space_for_gradients():
    """Each worker's own parameters and moments are updated in place, without copies."""
    _, memory = analysed(optax.adamw(1e-2))
    assert memory.temp_size_in_bytes / COPY <= 1.1


def test_every_method_is_listed():
    assert set(KEPT) == set(METHODS)


DEAR = ("int8", "PowerSGD", "feedback", "dgc", "sparse")


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    [pytest.param(n, marks=pytest.mark.slow) if any(d in n for d in DEAR) else n for n in METHODS],
)
def test_keeps_as_many_copies_as_stated(name):
    state, _ = planned(METHODS[name].make(optax.adamw(1e-2)))
    copies = device_bytes(state) / COPY
    small = 0.06 if "PowerSGD" in name else 0.01  # factors of rank 2 and 4, or counters
    assert INNER + KEPT[name] <= copies <= INNER + KEPT[name] + small


QUICK = ("mean_gradients", "average_params H=2", "parameter_server")


def marked(name):
    marks = [] if name in QUICK else [pytest.mark.slow]
    return pytest.param(name, marks=marks)


@pytest.mark.slow
@pytest.mark.parametrize("name", [marked(name) for name in WORKING])
def test_a_compiled_step_holds_no_more(name):
    state, memory = analysed(METHODS[name].make(optax.adamw(1e-2)))
    own = device_bytes(state)
    # Scalars and counters are padded to a few bytes each.
    assert own <= memory.argument_size_in_bytes <= own + device_batch() + 0.01 * COPY
    # The whole state is updated in place; the only other outputs are metrics.
    assert memory.alias_size_in_bytes == pytest.approx(own, abs=0.01 * COPY)
    assert memory.output_size_in_bytes - memory.alias_size_in_bytes < 0.01 * COPY
    assert memory.temp_size_in_bytes / COPY - 1 <= WORKING[name] + 0.1


def device_batch():
    return BATCH.size * BATCH.dtype.itemsize  # the batch is not sharded


@pytest.mark.slow
def test_delay_keeps_a_copy_for_each_step():
    tx = optax.chain(delayed(jdml.aggregate.mean_gradients("data"), steps=2), optax.adamw(1e-2))
    state, memory = analysed(tx)
    assert device_bytes(state) / COPY == pytest.approx(INNER + 2, abs=0.01)
    assert memory.alias_size_in_bytes / COPY == pytest.approx(INNER + 2, abs=0.01)


@pytest.mark.parametrize(
    "factory",
    [
        "adasum",
        "average_params",
        "backup_workers",
        "bmuf",
        "choco",
        "consensus_admm",
        "dgc",
        "elastic_average",
        "gossip",
        "mean_gradients",
        "one_bit_adam",
        "parameter_server",
        "push_sum",
        "sparse_loco",
        "streaming_diloco",
        "zero_one_adam",
    ],
)
def test_says_what_it_keeps(factory):
    assert "State kept: " in getattr(jdml.aggregate, factory).__doc__
