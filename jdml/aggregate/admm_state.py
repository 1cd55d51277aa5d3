"""The state of ``consensus_admm``, and how a run goes on with another penalty or other workers.

The state holds the scaled dual ``u = y / ρ``. Only y, which tends to minus the worker's gradient,
has a meaning without ρ. It therefore keeps its value when ρ changes. On another number of workers
each gets the mean of the former duals, which still balances the mean gradient.
"""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jdml._typing import PyTree
from jdml.aggregate.admm_penalty import ChosenPenaltyState
from jdml.aggregate.description import Resume


class ConsensusADMMState(NamedTuple):
    """State of :func:`jdml.aggregate.consensus_admm`.

    Attributes:
      steps: int32, local steps taken.
      z: The consensus model, the same on every worker.
      dual: Scaled dual variable u, per worker; f64 for f64 parameters, else f32.
      inner: State of the inner optimizer, per worker.
      rho: f32, the current penalty, the same on every worker; 0 until a chosen one is known.
      residual: State of the exchange, such as the compression error; ``()`` if there is none.
      metrics: f32 scalars of the last round: the residuals ``admm_primal`` and ``admm_dual``, their
        tolerances, ``admm_rho``, and ``admm_converged`` (1 if both residuals are within their
        tolerances); also whether the last step ended a round.
      chosen: State of the rule that chooses the penalty; ``None`` with a given ``rho``.
    """

    steps: jax.Array
    z: PyTree
    dual: PyTree
    inner: Any
    rho: jax.Array
    residual: PyTree
    metrics: dict[str, jax.Array]
    chosen: ChosenPenaltyState | None = None


def resume_admm(
    state: ConsensusADMMState,
    resume: Resume,
    *,
    rho: float | None,
    every: int,
    adaptive: bool,
    has_prox: bool,
) -> ConsensusADMMState:
    """``MethodDescription.convert``; the keywords are the present settings."""
    if has_prox and resume.saved_workers != resume.num_workers:
        resume.say(_line_on_objective(resume.saved_workers, resume.num_workers))
    saved, before = resume.saved_settings or {}, float(state.rho)
    if rho is not None:
        # An adaptive penalty has left its first value, so only the settings show a change.
        if not ("rho" in resume.changed_settings if adaptive else np.float32(rho) != before):
            return state
        if "rho" not in resume.changed_settings:  # otherwise a line has named the change
            resume.say(f"consensus_admm resumes with rho={rho:g} instead of {before:g}")
        return _with_rho(state, rho)
    chosen = state.chosen
    assert chosen is not None
    # Up to jdml 0.5 the default was a fixed penalty, and checkpoints described no methods.
    if "chosen" in resume.new_fields and saved.get("rho") is None:
        chosen = chosen._replace(is_used=jnp.zeros((), bool))
    if not chosen.is_used:
        resume.say(
            f"consensus_admm keeps rho={before:g} and its old starting point for each round, "
            "because this run was started before jdml chose them automatically; a run in a new "
            "folder gets the new defaults"
        )
        return state._replace(chosen=chosen)
    if before and saved.get("every", every) != every:
        return _with_rho(state, before * saved["every"] / every)
    return state


def _with_rho(state: ConsensusADMMState, rho: float) -> ConsensusADMMState:
    new = jnp.asarray(rho, jnp.float32)
    dual = jax.tree.map(lambda u: u * (state.rho / new), state.dual)
    return state._replace(rho=new, dual=dual, metrics=state.metrics | {"admm_rho": new})


def _line_on_objective(before: int, now: int) -> str:
    return (
        f"consensus_admm minimizes the sum of the workers' losses plus the penalty of prox, which "
        f"therefore weighs {before / now:.3g} times as much with {now} instead of {before} "
        f"workers. Multiply its strength by {now / before:.3g} to keep the objective, "
        "unless you have done so; a constraint needs no change"
    )
