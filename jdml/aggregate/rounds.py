"""Adapts optimizer state when a run resumes mid-round with a different exchange schedule.

Methods such as local SGD communicate once per round of ``every`` steps. They use these functions as
their ``MethodDescription.convert`` hook, which is called on the restored state.
"""

from typing import Any

import jax
import jax.numpy as jnp

from jdml._typing import PyTree
from jdml.aggregate.description import Resume
from jdml.communicate.frequency import Every
from jdml.sharding.paths import leaves_with_paths, path_str


def align_rounds(every: Every, state: Any, resume: Resume) -> Any:
    """Makes rounds end at multiples of ``every``, if that setting has changed.

    ``state.last``, the step of the last exchange, is set to the most recent multiple.
    """
    if "every" not in resume.changed_settings or callable(every):
        return state
    return state._replace(last=state.steps - state.steps % every)


def restart_delayed_rounds(state: Any, resume: Resume) -> Any:
    """Restarts delayed exchanges from the checkpoint's step if their schedule has changed.

    ``state.leaving`` is the change that a worker is sending: the shared model ``state.anchor``
    minus the worker's parameters when the exchange began. It is recomputed from the restored
    parameters. The saved value may have been applied already, and would be applied twice. If no
    value was saved, the initial zeros would discard the progress since the last round.
    """
    timing = {"every", "delay", "num_fragments", "fragment_of"}
    if not jax.tree.leaves(state.leaving) or not (
        "leaving" in resume.new_fields or timing & resume.changed_settings
    ):
        return state
    # Parameters are matched by path, because the state covers only some of them under optax.masked,
    # and only the fast ones under optax.lookahead.
    params = dict(leaves_with_paths(resume.params))

    def distance(path: Any, leaving: jax.Array, anchor: jax.Array) -> PyTree:
        name = path_str(path)
        own = params[name] if name in params else params[f"fast/{name}".removesuffix("/<root>")]
        return jnp.broadcast_to(anchor - own, leaving.shape)

    return state._replace(leaving=jax.tree.map_with_path(distance, state.leaving, state.anchor))
