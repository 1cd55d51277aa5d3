"""Combines the states of a custom step's workers into one, for evaluation and export."""

from typing import Any

import jax
import numpy as np

from jdml.custom_step.creation import PlannedState, flatten_state
from jdml.custom_step.options import CALLER
from jdml.sharding.explicit import convert_axis_types
from jdml.train.step.consensus import mean_over_dim_0


class WorkerConsensus:
    """A function that removes the worker dim from a state; see ``CustomStep.consensus``."""

    def __init__(self, planned: PlannedState) -> None:
        analysis = planned.signature.layout.analysis
        trained = analysis.params or analysis.weights
        # Maps a parameter to the array with its result. A moving average may have started as the
        # same array as the parameter, and is not replaced.
        sources = {
            i: result
            for result, copies in planned.traced.results
            for i in [x for x in copies if planned.indices[x] in trained] or copies[:1]
        }
        self._shapes = [x.shape for x in planned.abstract_leaves]
        self._average = jax.jit(
            lambda leaves: [mean_over_dim_0(leaves[sources.get(i, i)]) for i in range(len(leaves))],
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
