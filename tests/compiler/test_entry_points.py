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
    """Leaves out the pairs for which the entry points differ by design; see the last tests."""
    if setup == "accumulate":
        return name not in ("resnet", "graph")
    if setup == "feedback":
        return name not in MIXING
    return (name, setup) != ("graph", "admm")  # Its edges index the nodes of the whole batch.


MIXING = [name for name, make in ZOO.items() if make().mixes_samples]


@pytest.mark.parametrize(
    ("name", "setup"),
    [(name, setup) for name in ZOO for setup in SETUPS if is_comparable(name, setup)],
)
def test_both_entry_points_agree(name, setup):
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
    # The Trainer's step also has diagnostics, so it may cost more. On CPUs, the sorted experts need
    # more memory under jdml.jit if they are frozen or have workers.
    for kind, cost in trainer_costs.items():
        most = 1.15 if (name, kind) == ("ragged_experts", "memory") else 1.05
        assert 0.85 * cost <= jit_costs[kind] <= most * cost, kind


def test_inexact_micro_batches_are_a_warning_in_the_trainer_and_an_error_in_jit():
    model = ZOO["resnet"]()
    with pytest.warns(UserWarning, match="statistic of the batch"):
        InTrainer(model, SETUPS["accumulate"])
    with pytest.raises(ValueError, match="accumulate=2 would change the result"):
        InJit(model, SETUPS["accumulate"])


def test_only_the_trainers_synchronous_workers_share_one_loss():
    model = ZOO["clip"]()
    InTrainer(model, SETUPS["feedback"])
    with pytest.warns(UserWarning, match=r"zoo/images\.py:\d+"):
        InJit(model, SETUPS["feedback"])
