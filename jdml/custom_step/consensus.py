"""Combines the states of a custom step's workers into one, for evaluation and export."""

from typing import Any

import jax
import numpy as np

from jdml.custom_step.creation import PlannedState, flatten_state
from jdml.custom_step.options import CALLER
from jdml.sharding.explicit import convert_axis_types
from jdml.train.saving.conversion import apply_worker_weights
from jdml.train.step.consensus import mean_keeping_equal_values, mean_over_dim_0


class WorkerConsensus:
    """A function that removes the worker dim from a state; see ``CustomStep.consensus``."""

    def __init__(self, planned: PlannedState) -> None:
        state, indices = planned.describe_workers()
        # These map a parameter's index to that of its trained value, and of the workers' weights.
        results: dict[int, int] = {}
        weights: dict[int, int] = {}
        overridden = {indices[x] for method in state.methods for x in method.find_overridden()}
        for method in state.methods:
            results |= {indices[x]: indices[z] for x, z in method.find_results().items()}
            for weight in method.to_saved().field_paths(method.init.description.model_weight):
                weights |= {indices[x]: indices[weight] for x in method.params if x}

        def average(leaves: list[jax.Array], i: int) -> jax.Array:
            x = leaves[results.get(i, i)]
            x = apply_worker_weights(x, leaves[weights[i]]) if i in weights else x
            # All workers hold the same result, and the same frozen weights.
            is_exact = i in results or i in overridden
            mean = mean_keeping_equal_values(x) if is_exact else mean_over_dim_0(x)
            return mean if mean.dtype == leaves[i].dtype else mean.astype(leaves[i].dtype)

        self._shapes = [x.shape for x in planned.abstract_leaves]
        self._average = jax.jit(
            lambda leaves: [average(leaves, i) for i in range(len(leaves))],
            out_shardings=planned.get_unstacked_shardings(),
        )

    def __call__(self, state: Any) -> Any:
        is_tuple = type(state) is tuple
        leaves, rebuild = flatten_state(state if is_tuple else (state,))
        if list(map(np.shape, leaves)) != self._shapes:
            raise ValueError(
                f"{CALLER}: consensus got {len(leaves)} arrays that are not the "
                f"{len(self._shapes)} from init. Pass the whole state with its worker dim, as in "
                "consensus((model, optimizer))."
            )
        averaged = rebuild(self._average(convert_axis_types(leaves)))
        return averaged if is_tuple else averaged[0]
