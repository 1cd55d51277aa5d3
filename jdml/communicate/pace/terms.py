"""Checks that workers push what the server's rule takes, and that all use one ADMM penalty.

Each side states its :class:`Terms`. What a side leaves at ``None`` is not checked.
"""

from typing import Any, NamedTuple

import jax
import numpy as np
import optax

from jdml._typing import PyTree

GRADIENTS = "gradients"
UPDATES = "updates"
REPORTS = "ADMM's reports"

_WORKERS = {
    GRADIENTS: "SgdWorker with optax.identity() as the optimizer of its task",
    UPDATES: "SgdWorker with an optimizer such as optax.sgd(0.1) in its task",
    REPORTS: "AdmmWorker",
}
_RULES = {GRADIENTS: "apply_optimizer(...)", UPDATES: "average()", REPORTS: "async_admm(...)"}
_NUM_PROBES = 8  # A warmup begins with no update, and SAM with one that ascends.


class Terms(NamedTuple):
    """What a worker pushes or a rule takes, such as ``"gradients"``, and the penalty of ADMM."""

    kind: str | None = None
    rho: float | None = None


def match_terms(agreed: Terms, offer: Terms, worker: int) -> Terms:
    """Returns the server's terms with the penalty set; raises ``ValueError`` if the two differ."""
    if agreed.kind and offer.kind and agreed.kind != offer.kind:
        raise ValueError(
            f"worker {worker} pushes {offer.kind}, but the server's rule takes {agreed.kind}. Use "
            f"{_WORKERS.get(agreed.kind, 'other workers')}, or "
            f"{_RULES.get(offer.kind, 'another update')} in the server's rule."
        )
    if agreed.rho and offer.rho and agreed.rho != offer.rho:
        raise ValueError(
            f"worker {worker} has rho={offer.rho}, but the rule or another worker has "
            f"rho={agreed.rho}. Pass rho to async_admm only; the workers take it from there."
        )
    return agreed._replace(rho=agreed.rho or offer.rho or 1.0)


def find_sign(tx: optax.GradientTransformation, params: PyTree) -> int:
    """Returns -1 if ``tx`` negates its input as an optimizer does, 1 if it keeps the sign, else 0.

    Opposite inputs are compared, so that weight decay, momentum and noise cancel.
    """

    @jax.jit
    def probe(params: PyTree, state: Any) -> tuple[list[jax.Array], Any]:
        below, _ = tx.update(optax.tree.full_like(params, -1), state, params)
        above, state = tx.update(optax.tree.full_like(params, 1), state, params)
        return jax.tree.leaves(optax.tree.sub(above, below)), state

    state = tx.init(params)
    signs: set[float] = set()
    for _ in range(_NUM_PROBES):
        differences, state = probe(params, state)
        signs.update(float(np.sign(np.asarray(leaf).sum())) for leaf in differences)
    signs.discard(0)
    return int(signs.pop()) if signs in ({1}, {-1}) else 0
