"""The state of ``consensus_admm``, and its conversion when a run resumes with other settings.

The state holds the scaled dual variable ``u = y / ρ``, where ρ is the penalty. Only the unscaled
dual y, which converges to the worker's negative gradient, is meaningful independently of ρ. When ρ
changes, u is therefore rescaled to preserve y. When the number of workers changes, each worker gets
the mean of the saved duals, which still balances the mean gradient.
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
      rho: f32, the current penalty, the same on every worker; an automatic penalty is 0 until its
        first estimate.
      residual: State of the exchange, such as the compression error; ``()`` if there is none.
      metrics: f32 scalars: the residuals ``admm_primal`` and ``admm_dual``, their tolerances, and
        ``admm_converged`` (1 if both residuals are within their tolerances). They describe the
        round before the last one; with ``adaptive``, the last one. Also ``admm_rho``, and whether
        the last step ended a round.
      round_sums: f32, per worker: its part of the last round's residuals, which it has yet to send.
      chosen: State of the automatic penalty; ``None`` if ``rho`` is given.
    """

    steps: jax.Array
    z: PyTree
    dual: PyTree
    inner: Any
    rho: jax.Array
    residual: PyTree
    metrics: dict[str, jax.Array]
    round_sums: jax.Array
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
    """Adapts a restored state to the current settings, and logs what changes.

    This is the ``MethodDescription.convert`` hook of ``consensus_admm``. The keyword arguments are
    the settings of the resumed run; ``rho=None`` selects the automatic penalty.
    """
    if has_prox and resume.saved_workers != resume.num_workers:
        resume.say(_line_on_objective(resume.saved_workers, resume.num_workers))
    saved = resume.saved_settings or {}
    saved_rho = float(state.rho)
    if rho is not None:
        # An adaptive penalty drifts from its initial value, so only the saved settings show whether
        # the user has changed rho.
        is_changed = "rho" in resume.changed_settings if adaptive else np.float32(rho) != saved_rho
        if not is_changed:
            return state
        if "rho" not in resume.changed_settings:  # Otherwise the change was already logged.
            resume.say(f"consensus_admm resumes with rho={rho:g} instead of {saved_rho:g}")
        return _with_rho(state, rho)
    # If the round length has changed, keep rho * every constant. A rho of 0 is not estimated yet.
    if saved_rho and saved.get("every", every) != every:
        return _with_rho(state, saved_rho * saved["every"] / every)
    return state


def _with_rho(state: ConsensusADMMState, rho: float) -> ConsensusADMMState:
    """Sets the penalty, and rescales the dual so that ``rho * dual`` is unchanged."""
    new = jnp.asarray(rho, jnp.float32)
    dual = jax.tree.map(lambda u: u * (state.rho / new), state.dual)
    return state._replace(rho=new, dual=dual, metrics=state.metrics | {"admm_rho": new})


def _line_on_objective(before: int, now: int) -> str:
    """Returns a message that explains how a new number of workers changes the objective."""
    return (
        f"consensus_admm minimizes the sum of the workers' losses plus the penalty of prox, which "
        f"therefore weighs {before / now:.3g} times as much with {now} instead of {before} "
        f"workers. Multiply its strength by {now / before:.3g} to keep the objective, "
        "unless you have done so; a constraint needs no change"
    )
