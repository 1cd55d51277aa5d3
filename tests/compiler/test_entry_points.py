"""The Trainer and ``jdml.jit`` give plain JAX's result, at equal costs and with equal warnings.

``tests/gpu/test_entry_points.py`` compiles the same table for GPUs, and also compares the overlap.
"""

import re
import warnings

import jax
import numpy as np
import pytest

from benchmarks.zoo import ZOO
from jdml.sharding.paths import leaves_with_paths
from tests.compiler.entry_points import (
    SETUPS,
    InJit,
    InTrainer,
    find_frozen,
    measure_costs,
    train_in_jax,
)

pytestmark = pytest.mark.slow

KNOWN_RATIOS = {
    ("gpt_loop", "fsdp"): {"sent over data": 0.88},
    ("gpt_loop", "admm"): {"memory": 0.92},
    ("packed_documents", "fsdp"): {"sent over data": 0.91},
    ("dit", "feedback"): {"memory": 0.94},
    ("fourier", "admm"): {"sent": 0.93},
    ("fourier", "feedback"): {"sent": 0.92},
    ("one_hot_experts", "admm"): {"memory": 0.87},
    ("one_hot_experts", "feedback"): {"memory": 0.92},
    ("ragged_experts", "frozen"): {"memory": 1.12},
    ("ragged_experts", "admm"): {"memory": 1.09},
    ("gru", "admm"): {"memory": 0.91},
    ("time_major", "admm"): {"memory": 0.91},
}
"""``jdml.jit``'s cost over the Trainer's, on the JAX version where they differ most."""


def run(entry_point, model, setup):
    """Returns the trained weights, the costs, and the model's line that each warning names."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", UserWarning)
        entry = entry_point(model, setup)
        weights = entry.train()
    lines = {tuple(re.findall(r"zoo/\w+\.py:\d+", str(x.message))[:1]) for x in caught}
    return weights, measure_costs(entry.lowered.compile(), entry.mesh), lines


def flatten(weights):
    return np.concatenate(jax.device_get(jax.tree.leaves(weights)), None)


def is_comparable(name, setup):
    """Leaves out the pairs that an entry point refuses."""
    if setup == "accumulate":
        return name not in ("resnet", "graph")
    if setup == "feedback":
        return name == "clip" or name not in MIXING
    return (name, setup) != ("graph", "admm")  # Its edges index the nodes of the whole batch.


MIXING = [name for name, make in ZOO.items() if make().mixes_samples]
CPU_SETUPS = [setup for setup in SETUPS if setup != "int8"]  # "frozen" has the same codec.


@pytest.mark.parametrize(
    ("name", "setup"),
    [(name, setup) for name in ZOO for setup in CPU_SETUPS if is_comparable(name, setup)],
)
def test_both_entry_points_agree(name, setup):
    known_ratios = KNOWN_RATIOS.get((name, setup), {})
    model = ZOO[name]()
    setup = SETUPS[setup]
    trainer_weights, trainer_costs, trainer_warnings = run(InTrainer, model, setup)
    jit_weights, jit_costs, jit_warnings = run(InJit, model, setup)

    start = model.create()
    expected = flatten(train_in_jax(model, setup))
    for weights in trainer_weights, jit_weights:
        error = np.linalg.norm(flatten(weights) - expected)
        assert error < setup.tolerance * np.linalg.norm(expected - flatten(start))
        for path in find_frozen(model, setup):
            np.testing.assert_array_equal(
                dict(leaves_with_paths(weights))[path], dict(leaves_with_paths(start))[path]
            )
    assert jit_warnings == trainer_warnings
    for kind, cost in trainer_costs.items():
        known = known_ratios.get(kind, 1)
        least = min(0.95, known - 0.01)
        most = max(1.05, known + 0.01)
        assert least <= jit_costs[kind] / cost <= most, kind


@pytest.mark.parametrize("entry_point", [InTrainer, InJit])
def test_inexact_micro_batches_are_an_error(entry_point):
    with pytest.raises(ValueError, match=r"accumulate=2 would change the result.*loss_per_part"):
        entry_point(ZOO["resnet"](), SETUPS["accumulate"])
