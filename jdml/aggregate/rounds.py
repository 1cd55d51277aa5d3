"""Conversions for a run that resumes within a round, after the round's timing has changed."""

from typing import Any

import jax
import jax.numpy as jnp

from jdml._typing import PyTree
from jdml.aggregate.description import Resume
from jdml.communicate.frequency import Every
from jdml.sharding.paths import leaves_with_paths, path_str


def align_rounds(every: Every, state: Any, resume: Resume) -> Any:
    """After a change of ``every``, moves ``state.last`` so that rounds end at its multiples."""
    if "every" not in resume.changed_settings or callable(every):
        return state
    return state._replace(last=state.steps - state.steps % every)


def restart_delayed_rounds(state: Any, resume: Resume) -> Any:
    """After a change of timing, lets the delayed exchanges begin at the checkpoint's step.

    The saved ``state.leaving`` may have been applied already, and would be applied again. If there
    is none, zeros would discard the work since the last round.
    """
    timing = {"every", "delay", "num_fragments", "fragment_of"}
    if not jax.tree.leaves(state.leaving) or not (
        "leaving" in resume.new_fields or timing & resume.changed_settings
    ):
        return state
    # Under a mask, the state has only some of the parameters; under lookahead, the fast ones.
    params = dict(leaves_with_paths(resume.params))

    def distance(path: Any, leaving: jax.Array, anchor: jax.Array) -> PyTree:
        name = path_str(path)
        own = params[name] if name in params else params[f"fast/{name}".removesuffix("/<root>")]
        return jnp.broadcast_to(anchor - own, leaving.shape)

    return state._replace(leaving=jax.tree.map_with_path(distance, state.leaving, state.anchor))
