"""Predicts in which future steps the workers will communicate, before these steps are dispatched.

A method such as local SGD communicates only in the steps that end a round. It decides this on the
devices, in a named conditional (:func:`jdml.communicate.branch.choose`), but the training loop
needs to know in advance. The decision usually depends only on step counters. This module scans the
Optax chain over the next steps, and eliminates all code that the branch indices do not need. For
local SGD, this is what remains::

    for _ in range(HORIZON):
        steps += 1
        yield steps - last >= every
        last = where(steps - last >= every, steps, last)

That is exact for any schedule, and after any resume. If an index depends on the gradients, the
weights, the loss or a random key, there is no forecast.
"""

import dataclasses
import functools
from collections.abc import Callable, Collection
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.interpreters.partial_eval import dce_jaxpr
from jax.sharding import Mesh

from jdml._typing import PyTree
from jdml.compiler.gradient_passes.frozen import filter_trainable, unwrap_lookahead
from jdml.sharding.multihost.arrays import put_local_shards
from jdml.sharding.user_mesh.explicit import call_on_auto_axes
from jdml.tracing.signature import is_prng_key
from jdml.train.state import TrainState
from jdml.train.step.function import UpdateFunction, make_step_keys

HORIZON = 1024
"""The number of calls of the step that one forecast covers."""

Branch = tuple[str, int]
"""The name of a conditional, and the index of one of its branches."""


@dataclasses.dataclass(frozen=True)
class RoundForecast:
    """A program that computes branch indices from a few leaves of the state, its counters."""

    program: Callable[[list[np.ndarray]], jax.Array]
    mesh: Mesh
    counter_indices: tuple[int, ...]

    def __call__(self, state: TrainState) -> np.ndarray:
        """Returns, for each of the next ``HORIZON`` calls, whether it takes a watched branch."""
        return np.asarray(call_on_auto_axes(self.program, self.mesh, self.counters(state)))

    def counters(self, state: TrainState) -> list[np.ndarray]:
        """Copies the counters to the host."""
        leaves = jax.tree.leaves(state)
        return [np.array(leaves[index]) for index in self.counter_indices]

    def with_counters(self, state: TrainState, counters: list[np.ndarray]) -> TrainState:
        """Returns a state whose next calls take the branches that these counters lead to."""
        leaves, structure = jax.tree.flatten(state)
        for index, value in zip(self.counter_indices, counters, strict=True):
            leaves[index] = put_local_shards(value, leaves[index].sharding)
        return jax.tree.unflatten(structure, leaves)


def make_forecast(
    program: UpdateFunction, branches: Collection[Branch], steps_per_call: int
) -> RoundForecast | None:
    """Returns the forecast for these branches, or None if the state does not determine them."""
    layout = program.layout
    if any(f"branch.{name}" not in layout.metric_flags for name, _ in branches):
        return None
    state = jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype), layout.abstract)
    gradients = jax.tree.map(
        lambda x: jax.ShapeDtypeStruct((program.config.num_workers, *x.shape), x.dtype),
        filter_trainable(unwrap_lookahead(layout.traced.shapes)),
    )
    loss = jax.ShapeDtypeStruct((), jnp.result_type(float))
    scan = functools.partial(_takes_branch, program, branches, steps_per_call)
    traced = call_on_auto_axes(jax.make_jaxpr(scan), program.config.mesh, state, gradients, loss)
    jaxpr, is_used = dce_jaxpr(traced.jaxpr, [True])

    # Every input that survives dead code elimination must be a counter in the state.
    counter_flags = jax.tree.map(_may_be_counter, layout.abstract, layout.flags)
    num_other_inputs = len(jax.tree.leaves((gradients, loss)))
    may_be_counter = jax.tree.leaves(counter_flags) + [False] * num_other_inputs
    used = tuple(index for index, flag in enumerate(is_used) if flag)
    if not all(may_be_counter[index] for index in used):
        return None
    run = jax.jit(
        lambda counters: jax.core.eval_jaxpr(jaxpr, traced.consts, *counters)[0],
        out_shardings=jax.NamedSharding(program.config.mesh, jax.P()),
    )
    return RoundForecast(run, program.config.mesh, used)


def _may_be_counter(leaf: Any, is_per_worker: bool) -> bool:
    return leaf.sharding.is_fully_replicated and not (is_per_worker or is_prng_key(leaf))


def _takes_branch(
    program: UpdateFunction,
    branches: Collection[Branch],
    steps_per_call: int,
    state: TrainState,
    gradients: PyTree,
    loss: jax.Array,
) -> jax.Array:
    """Applies the chain repeatedly to the same gradients; returns which calls take a branch."""
    flags = program.layout.flags

    def update(state: TrainState, _: Any) -> tuple[TrainState, jax.Array]:
        params, opt_state = program.config.region.run(
            program.layout.traced.chain.update,
            (gradients, state.params, state.opt_state, loss, make_step_keys(state, 1)[1]),
            (True, flags.params, flags.opt_state, False, False),
            (flags.params, flags.opt_state),
        )
        # Two methods of a chain may give their branches the same name.
        taken = [
            jnp.any(metrics[f"branch.{name}"] == index)
            for _, metrics in optax.tree.get_all_with_path(opt_state, "metrics")
            for name, index in sorted(branches)
            if isinstance(metrics, dict) and f"branch.{name}" in metrics
        ]
        new = state._replace(step=state.step + 1, params=params, opt_state=opt_state)
        return new, jnp.any(jnp.array(taken, bool))

    _, by_step = jax.lax.scan(update, state, length=HORIZON * steps_per_call)
    return by_step.reshape(HORIZON, steps_per_call).any(axis=1)
