"""Workers for asynchronous and local SGD, elastic averaging (EASGD) and consensus ADMM.

Each worker's ``run()`` is a generator. It yields requests to pull from the parameter server, to
compute, and to push an update, and a backend (threads, Ray or the simulation) serves them.
"""

from typing import Any, ClassVar

import jax

from jdml._checks import check_int, check_number
from jdml._typing import PyTree
from jdml.communicate.pace.sharded import AnyServer
from jdml.communicate.pace.terms import GRADIENTS, REPORTS, UPDATES, Terms
from jdml.communicate.pace.workers.base import (
    Compute,
    ProximalTerm,
    Pull,
    Push,
    Run,
    Task,
    Worker,
    check_returns_updates,
    find_returned,
    tree_add,
)
from jdml.sharding.trees.momentum import has_momentum


class SgdWorker(Worker):
    """Pulls every ``fetch_every`` steps, and pushes the sum of its updates every ``push_every``.

    - Both 1: asynchronous (or synchronous) SGD.
    - Both H: local SGD; a push is ``w_H - w_0``.
    - Different values: Downpour SGD. Between two pulls the worker continues from its own
      parameters.

    The server's rule determines what the task must return. :func:`add`, :func:`average` and
    :func:`delayed_nesterov` need updates. :func:`dc_asgd` and :func:`apply_optimizer` need
    gradients (``optax.identity()``), which the worker sums at the parameters of its last pull.

    Args:
      number: Worker id.
      task: Computes the local steps.
      push_every: Number n_push >= 1 of local steps between pushes.
      fetch_every: Number n_fetch >= 1 of local steps between pulls; ``None`` for ``push_every``.
      pipelined: Whether to continue computing while an update is being sent. A pull may then return
        parameters without the worker's own last update.
      max_staleness: Staleness bound for every pull, in addition to that of the server.

    Raises:
      ValueError: an interval is not an int >= 1.

    Bytes per local step: 1 / n_push of an encoded update to the server, and 1 / n_fetch of the
    encoded parameters from it.

    Reference: Dean et al., "Large Scale Distributed Deep Networks", 2012, section 4.1; Stich,
    "Local SGD converges fast and communicates little", 2019.
    """

    def __init__(
        self,
        number: int,
        task: Task,
        push_every: int = 1,
        fetch_every: int | None = None,
        *,
        pipelined: bool = False,
        max_staleness: float | None = None,
    ) -> None:
        super().__init__(number, task)
        self.push_every = push_every
        self.fetch_every = push_every if fetch_every is None else fetch_every
        self.pipelined, self.max_staleness = pipelined, max_staleness
        check_int("SgdWorker", "push_every", self.push_every)
        check_int("SgdWorker", "fetch_every", self.fetch_every)

        self.params: PyTree = None
        """The current parameters; ``None`` if the next step needs a pull."""
        self.summed: PyTree = None
        """Sum of the updates that are not pushed yet."""
        self.num_summed = 0
        """Number of updates in ``summed``."""
        self.version: Any = None
        """The version of the last pull."""
        self.base: Any = None
        """The version on which the first update in ``summed`` was computed."""

    remembered: ClassVar = (*Worker.remembered, "num_summed", "version", "base")
    remembered_models: ClassVar = ("params", "summed")

    def agree(self, server: AnyServer) -> None:
        pushes = find_returned(self.task, server.params)
        takes = server.agree(self.number, Terms(pushes)).kind
        self._moves = GRADIENTS not in (pushes, takes)

    def lose_unsent(self) -> None:
        self.params = self.summed = self.version = self.base = None
        self.num_summed = 0

    def run(self) -> Run:
        while True:
            if self.params is None:
                snapshot = yield Pull(self.max_staleness)
                self.params, self.version = snapshot.params, snapshot.version
            if self.num_summed == 0:
                self.summed, self.base = None, self.version
            # Compute until the next pull or push is due, whichever comes first.
            count = min(
                self.fetch_every - self.num_steps % self.fetch_every,
                self.push_every - self.num_summed,
            )
            yield Compute(count)
            pulls_next = (self.num_steps + count) % self.fetch_every == 0
            params, update = self._local_steps(self.params, count, goes_on=not pulls_next)
            self.params = None if pulls_next else params
            self.summed = update if self.summed is None else tree_add(self.summed, update)
            self.num_summed += count
            if self.num_summed == self.push_every:
                push = Push(self.summed, self.base, wait=not self.pipelined)
                self.summed, self.num_summed = None, 0
                yield push


class ElasticWorker(Worker):
    """A worker for a server with the rule :func:`elastic_center` of the same ``alpha``.

    After every ``every`` local steps it pulls the center c, computes ``d = x - c``, sets
    ``x <- x - alpha d`` and pushes ``d``. The server then moves the center by ``+alpha d``.

    Args:
      number: Worker id.
      task: Computes the local steps.
      every: Number tau >= 1 of local steps between exchanges.
      alpha: Elasticity, in (0, 1).

    Reference: Zhang, Choromanska & LeCun, "Deep Learning with Elastic Averaging SGD", 2015.
    """

    def __init__(self, number: int, task: Task, every: int, alpha: float) -> None:
        super().__init__(number, task)
        check_number("ElasticWorker", "every", every, least=1)
        check_number("ElasticWorker", "alpha", alpha, above=0, below=1)
        self.every, self.alpha = every, alpha
        self.params: PyTree = None
        """The worker's own model."""
        self.exchanged = False
        """Whether the last action was an exchange, so that local steps follow."""

    remembered: ClassVar = (*Worker.remembered, "exchanged")
    remembered_models: ClassVar = ("params",)

    def agree(self, server: AnyServer) -> None:
        check_returns_updates("ElasticWorker", self.task, server.params)
        server.agree(self.number, Terms(UPDATES))

    def run(self) -> Run:
        while True:
            if not self.exchanged:
                snapshot = yield Pull()
                centre = snapshot.params
                if self.params is None:
                    self.params = centre
                difference = jax.tree.map(lambda x, c: x - c, self.params, centre)
                yield Push(difference, snapshot.version)
                self.params = tree_add(self.params, difference, -self.alpha)
                self.exchanged = True
            yield Compute(self.every)
            self.params, _ = self._local_steps(self.params, self.every)
            self.exchanged = False


class AdmmWorker(Worker):
    """A worker for a server with the rule :func:`async_admm`.

    In each round it pulls z, sets ``u <- u + x - z``, takes ``every`` local steps on
    ``f(x) + rho/2 |x - z + u|^2`` from its last x, and pushes ``x + u``. Initially x = z and u = 0.
    If the task keeps a state per weight, the steps start from z, because momentum would make short
    rounds from x unstable.

    Args:
      number: Worker id, below the server's number of workers.
      task: Computes the local steps; its ``step`` gets the penalty as the argument ``towards``.
      every: Number >= 1 of local steps in a round.
      rho: Penalty > 0; by default that of the rule.

    Reference: Zhang & Kwok, "Asynchronous Distributed ADMM for Consensus Optimization", 2014,
    algorithm 1.
    """

    def __init__(self, number: int, task: Task, every: int, rho: float | None = None) -> None:
        super().__init__(number, task)
        check_number("AdmmWorker", "every", every, least=1)
        check_number("AdmmWorker", "rho", rho, above=0, optional=True)
        self.every = every
        self.rho: Any = rho
        self.params: PyTree = None
        """x, the worker's own model."""
        self.dual: PyTree = None
        """u, the scaled dual variable."""

    remembered_models: ClassVar = ("params", "dual")

    def agree(self, server: AnyServer) -> None:
        check_returns_updates("AdmmWorker", self.task, server.params)
        self.rho = server.agree(self.number, Terms(REPORTS, self.rho)).rho

    def _towards(self, params: PyTree) -> ProximalTerm:
        return ProximalTerm(self.rho, params)

    def run(self) -> Run:
        while True:
            snapshot = yield Pull()
            z = snapshot.params
            if self.params is None:
                self.params, self.dual = z, jax.tree.map(lambda x: x * 0, z)
            dual = jax.tree.map(lambda u, x, z: u + x - z, self.dual, self.params, z)
            yield Compute(self.every)
            target = tree_add(z, dual, -1.0)
            start = z if has_momentum(self._state, z) else self.params
            self.params, _ = self._local_steps(start, self.every, ProximalTerm(self.rho, target))
            self.dual = dual  # only now, because an interrupted round is repeated from its pull
            yield Push(tree_add(self.params, self.dual), snapshot.version)
