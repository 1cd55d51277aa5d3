"""Each ability gives one device's result in the Trainer and under ``jdml.jit``, and takes effect.

To test a new ability, or a pair of them, add a row to ``ABILITIES``.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from rich.console import Console

import jdml
from jdml.aggregate import mean_gradients
from jdml.communicate.codecs import int8
from jdml.partition.pipeline import gpipe
from jdml.sharding import collectives
from tests.support.sharded import assert_split, split_axes

NUM_STEPS = 2
NUM_LAYERS = 2
WIDTH = 64
BATCH_SIZE = 16
RATE = 0.1
MOMENTUM = optax.sgd(RATE, momentum=0.9)  # Unlike Adam, it shows a gradient's wrong factor.
TINY = 2.0**-18


def draw(seed, *shape):
    return np.random.default_rng(seed).standard_normal(shape, np.float32)


WEIGHTS = {
    "layers": [
        {"kernel": draw(layer, WIDTH, WIDTH) / WIDTH**0.5, "bias": draw(layer, WIDTH) / 10}
        for layer in range(NUM_LAYERS)
    ]
}
BATCH = {"x": draw(10, BATCH_SIZE, WIDTH), "y": draw(11, BATCH_SIZE, WIDTH)}


def predict(weights, x):
    for layer in weights["layers"]:
        x = x + jnp.tanh(x @ layer["kernel"] + layer["bias"])
    return x


def squared_error(weights, batch):
    return jnp.mean((predict(weights, batch["x"]) - batch["y"]) ** 2)


def tiny_error(weights, batch):
    """Its gradients underflow in float16, unless the loss is scaled."""
    return TINY * squared_error(weights, batch)


def centered_error(weights, batch):
    """Mixes the examples, as batch normalization does."""
    predictions = predict(weights, batch["x"])
    return jnp.mean((predictions - predictions.mean(0) - batch["y"]) ** 2)


def centered_error_of_halves(weights, batch):
    halves = [{name: array[start::2] for name, array in batch.items()} for start in range(2)]
    return sum(centered_error(weights, half) for half in halves) / 2


class Run(NamedTuple):
    """What an entry point has computed, and how. The shardings are those between two steps."""

    losses: list[float]
    weights: Any
    weight_shardings: Any
    optimizer_shardings: list[jax.NamedSharding]  # without those of scalars
    lowered: jax.stages.Lowered
    mesh: jax.sharding.Mesh

    def list_collectives(self, axis):
        found = collectives(self.lowered.compile(), self.mesh)
        return [collective for collective in found if axis in collective.axes]


class Ability(NamedTuple):
    """A row of the table.

    Attributes:
      options: The keywords for both entry points.
      checks: Each asserts that a ``Run`` shows the ability.
      tolerance: The error of a loss, and of the weights relative to their change. The default
        allows for float32 sums in another order.
      reference_loss: The plain loop's loss, if the ability changes it on purpose.
      jit_options: Further keywords for ``jdml.jit``.
    """

    options: dict[str, Any]
    checks: list[Callable[[Run], None]]
    tolerance: float = 1e-4
    loss: Callable[..., jax.Array] = squared_error
    optimizer: optax.GradientTransformation = MOMENTUM
    reference_loss: Callable[..., jax.Array] | None = None
    reference_optimizer: optax.GradientTransformation | None = None
    jit_options: dict[str, Any] | None = None


def shards(*, weights, optimizer):
    """Returns a check that exactly these axes shard the weights, and the optimizer's state."""

    def check(run):
        assert split_axes(run.weight_shardings) == set(weights)
        assert split_axes(run.optimizer_shardings) == set(optimizer)

    return check


def multiplies_in(dtype):
    """Returns a check for a matmul in this dtype, which is in MLIR's notation."""

    def check(run):
        matmuls = [line for line in run.lowered.as_text().splitlines() if "dot_general" in line]
        assert any(f"x{dtype}>" in line for line in matmuls)

    return check


def offloads(run):
    assert {x.memory_kind for x in run.optimizer_shardings} == {"pinned_host"}
    assert {x.memory_kind for x in jax.tree.leaves(run.weight_shardings)} == {"device"}


def sums_gradients(run):
    assert any(x.kind == "all-reduce" for x in run.list_collectives("data"))


def pipelines(run):
    assert any(x.kind == "collective-permute" for x in run.list_collectives("stage"))
    assert "stage" in split_axes(run.weight_shardings) & split_axes(run.optimizer_shardings)


def sends_bytes(kind):
    """Returns a check for a collective of 8-bit integers, whose kind is in StableHLO's notation."""

    def check(run):
        lines = run.lowered.as_text().splitlines()
        assert any(kind in line and "i8>" in line for line in lines)

    return check


def sums_each_micro_batch(run):
    """Otherwise each device would hold a whole gradient until the last micro-batch."""
    large = [x for x in run.list_collectives("data") if x.sent_bytes >= 2 * WIDTH**2]
    assert {x.count for x in large if x.kind != "all-gather"} == {2}


DATA = {"data": 2}
STAGES = {"data": 2, "stage": 2}
HOST = {"optimizer_memory": "pinned_host"}

ABILITIES = {
    "data": Ability({"mesh": DATA}, [sums_gradients, shards(weights=[], optimizer=[])]),
    # bfloat16 rounds to 8 bits.
    "bfloat16": Ability({"mesh": DATA, "precision": "bfloat16"}, [multiplies_in("bf16")], 3e-2),
    # float16 rounds to 11 bits.
    "float16": Ability(
        {"mesh": DATA, "precision": "float16"},
        [multiplies_in("f16")],
        4e-3,
        loss=tiny_error,
        optimizer=optax.sgd(RATE / TINY, momentum=0.9),
    ),
    "float16-workers": Ability(
        {"mesh": {"data": 2, "fsdp": 2}, "precision": "float16", "accumulate": 2},
        [multiplies_in("f16")],
        4e-3,
        optimizer=optax.chain(mean_gradients("data"), MOMENTUM),
        reference_optimizer=MOMENTUM,
        jit_options={"workers": "data"},
    ),
    "loss_per_part": Ability(
        {"mesh": DATA, "accumulate": 2, "loss_per_part": True},
        [sums_gradients],
        loss=centered_error,
        reference_loss=centered_error_of_halves,
    ),
    "stages": Ability({"mesh": STAGES}, [pipelines, sums_gradients]),
    "stages-accumulate-zero1": Ability(
        {"mesh": STAGES, "micro_batches": 2, "schedule": gpipe(), "accumulate": 2, "zero": 1},
        [pipelines, lambda run: assert_split(run.optimizer_shardings, "data")],
    ),
    "stages-bfloat16": Ability(
        {"mesh": STAGES, "precision": "bfloat16", "remat": "full"},
        [pipelines, multiplies_in("bf16")],
        3e-2,
    ),
    "stages-loss_per_part": Ability(
        {"mesh": STAGES, "micro_batches": 2, "loss_per_part": True},
        [pipelines],
        loss=centered_error,
        reference_loss=centered_error_of_halves,
    ),
    "stages-workers": Ability(
        {"mesh": {"data": "auto", "stage": 2}},
        [pipelines],
        optimizer=optax.chain(mean_gradients("data"), MOMENTUM),
        reference_optimizer=MOMENTUM,
        jit_options={"workers": "data"},
    ),
    # int8 rounds to 7 bits of a block's largest entry.
    "stage_codec": Ability(
        {"mesh": STAGES, "stage_codec": int8()}, [sends_bytes("collective_permute")], 3e-2
    ),
    "fsdp_codec": Ability(  # Without ZeRO-3, these weights would be too small to shard.
        {"mesh": {"fsdp": 2}, "zero": 3, "fsdp_codec": int8()},
        [sends_bytes("all_gather"), sends_bytes("all_to_all")],
        3e-2,
    ),
    "zero1": Ability({"mesh": DATA, "zero": 1}, [shards(weights=[], optimizer=["data"])]),
    "zero2": Ability(
        {"mesh": DATA, "zero": 2, "accumulate": 2},
        [shards(weights=[], optimizer=["data"]), sums_each_micro_batch],
    ),
    "zero3": Ability({"mesh": DATA, "zero": 3}, [shards(weights=["data"], optimizer=["data"])]),
    "offload": Ability({"mesh": DATA, **HOST}, [offloads]),
    "offload-zero1": Ability(
        {"mesh": DATA, "zero": 1, "remat": "full", **HOST},
        [offloads, shards(weights=[], optimizer=["data"])],
    ),
    "offload-zero1-workers": Ability(
        {"mesh": {"data": 2, "fsdp": 2}, "zero": 1, **HOST},
        [offloads, lambda run: assert_split(run.optimizer_shardings, "fsdp")],
        optimizer=optax.chain(mean_gradients("data"), MOMENTUM),
        reference_optimizer=MOMENTUM,
        jit_options={"workers": "data"},
    ),
}


def list_optimizer_shardings(opt_state):
    return [leaf.sharding for leaf in jax.tree.leaves(opt_state) if leaf.size >= WIDTH]


def run_trainer(ability):
    options = {"console": Console(quiet=True), **ability.options}
    trainer = jdml.Trainer(WEIGHTS, ability.loss, ability.optimizer, BATCH, **options)
    losses = [float(trainer.step(BATCH)["loss"]) for _ in range(NUM_STEPS)]
    state = trainer.abstract_state
    return Run(
        losses,
        trainer.model,
        jax.tree.map(lambda leaf: leaf.sharding, state.params),
        list_optimizer_shardings(state.opt_state),
        trainer.lower(),
        trainer.mesh,
    )


def make_train_step(value_and_grad, loss_fn, optimizer):
    def train_step(weights, opt_state, batch):
        loss, grads = value_and_grad(loss_fn)(weights, batch)
        updates, opt_state = optimizer.update(grads, opt_state, weights)
        return optax.apply_updates(weights, updates), opt_state, loss

    return train_step


def run_jit(ability):
    options = {"console": Console(quiet=True), **ability.options, **(ability.jit_options or {})}
    train_step = make_train_step(jdml.value_and_grad, ability.loss, ability.optimizer)
    step = jdml.jit(train_step, donate_argnums=(0, 1), **options)
    weights, opt_state = step.init(lambda: (WEIGHTS, ability.optimizer.init(WEIGHTS)), BATCH)
    losses = []
    for _ in range(NUM_STEPS):
        weights, opt_state, loss = step(weights, opt_state, BATCH)
        losses.append(float(np.mean(loss)))  # Workers have a loss each.
    return Run(
        losses,
        step.consensus((weights, opt_state))[0],
        jax.tree.map(lambda leaf: leaf.sharding, weights),
        list_optimizer_shardings(opt_state),
        step.lower(weights, opt_state, BATCH),
        step.mesh,
    )


def run_on_one_device(ability):
    optimizer = ability.reference_optimizer or ability.optimizer
    loss_fn = ability.reference_loss or ability.loss
    step = jax.jit(make_train_step(jax.value_and_grad, loss_fn, optimizer))
    weights = WEIGHTS
    opt_state = optimizer.init(weights)
    losses = []
    for _ in range(NUM_STEPS):
        weights, opt_state, loss = step(weights, opt_state, BATCH)
        losses.append(float(loss))
    return losses, weights


def flatten(tree):
    return np.concatenate([np.ravel(leaf) for leaf in jax.tree.leaves(jax.device_get(tree))])


@pytest.mark.quick("offload-zero1-jit")
@pytest.mark.parametrize("entry_point", [run_trainer, run_jit], ids=["trainer", "jit"])
@pytest.mark.parametrize("name", ABILITIES)
def test_an_ability_takes_effect_and_gives_the_result_of_one_device(name, entry_point):
    ability = ABILITIES[name]
    run = entry_point(ability)
    losses, weights = run_on_one_device(ability)

    np.testing.assert_allclose(run.losses, losses, rtol=ability.tolerance)
    error = np.linalg.norm(flatten(run.weights) - flatten(weights))
    change = np.linalg.norm(flatten(weights) - flatten(WEIGHTS))
    assert error < ability.tolerance * change
    for check in ability.checks:
        check(run)
