"""Base class of parameter-server workers, written as generators so that any backend can run them.

The generator ``run()`` yields requests, and the backend sends the answers. The answer to a
:class:`Pull` is a ``Snapshot``. The answer to a :class:`Compute` is ``None``, after the time of the
computation; the generator then does the actual work. The answer to a :class:`Push` is an ``Ack``,
or immediately ``None`` with ``wait=False``. Real backends call the server and wait, while the
simulation answers at the simulated time.
"""

import abc
import copy
from collections.abc import Callable, Generator
from typing import Any, ClassVar, NamedTuple, Protocol, runtime_checkable

import jax
import numpy as np
import optax

from jdml._typing import PyTree
from jdml.communicate.pace.payload import check_finite
from jdml.communicate.pace.sharded import AnyServer
from jdml.communicate.pace.terms import GRADIENTS, UPDATES, find_sign


class Pull(NamedTuple):
    """Requests the parameters; ``max_staleness`` as in ``Server.pull``."""

    max_staleness: float | None = None


class Compute(NamedTuple):
    """Announces ``num_steps`` local steps, so that the backend can simulate their duration."""

    num_steps: int


class Push(NamedTuple):
    """Sends an update that was computed on ``base_version``.

    With ``wait=False`` the worker continues while the update is being sent (double buffering). A
    second push waits until the first has arrived.
    """

    update: PyTree
    base_version: Any
    wait: bool = True


Run = Generator[Pull | Compute | Push, Any]


class ProximalTerm(NamedTuple):
    """A term ``rho/2 |x - centre|^2`` to be added to the loss."""

    rho: float
    centre: PyTree


class Task(Protocol):
    """Interface of a local step, which must be a pure function of its arguments.

    The result of a step may be discarded (:meth:`Worker.rehearse`), and a restarted worker may
    repeat steps. The parameters are read-only arrays that the server also uses: do not donate them.
    An optional method ``returns(params)`` says if steps return ``"gradients"`` or ``"updates"``.
    """

    def init(self, worker: int, params: PyTree) -> Any:
        """The initial state of a worker, such as that of its optimizer."""

    def step(
        self,
        worker: int,
        params: PyTree,
        state: Any,
        index: int,
        towards: ProximalTerm | None = None,
    ) -> tuple[PyTree, Any, Any]:
        """Computes step ``index`` of a worker; returns ``(update, new state, loss)``.

        The update is to be added to ``params``. ``towards`` is an optional penalty in the loss.
        """


def find_returned(task: Task, params: PyTree) -> str | None:
    """What the steps of a task return, if it says so."""
    return task.returns(params) if hasattr(task, "returns") else None


def check_returns_updates(caller: str, task: Task, params: PyTree) -> None:
    """Raises ``ValueError`` if adding the results of a task's steps would climb the loss."""
    if find_returned(task, params) == GRADIENTS:
        raise ValueError(
            f"{caller} adds the task's results to the parameters, but they are gradients. Give "
            "the task an optimizer such as optax.sgd(0.1)."
        )


@runtime_checkable
class StatefulTask(Protocol):
    """A task with state of its own, such as the position of a sampler.

    This state is saved with the worker. It is not needed if batches depend on ``(worker, index)``
    alone.
    """

    def state(self, worker: int) -> Any:
        """The task's state for this worker: a pytree of arrays and numbers."""

    def load_state(self, worker: int, state: Any) -> None:
        """Restores a result of :meth:`state`."""


class Worker(abc.ABC):
    """Base class of workers; the state of a worker is in its attributes.

    Attributes:
      number: Worker id, an int >= 0.
      task: Computes the local steps.
      num_steps: Number of local steps taken.
      loss: Loss of the last local step.
      residual: The residual of error feedback at the end of the last run, with leaves like the
        parameters', or ``None``.
    """

    remembered: ClassVar[tuple[str, ...]] = ("num_steps", "loss", "residual")
    """Attributes that :meth:`state` saves: numbers, arrays, and plain containers of them."""
    remembered_models: ClassVar[tuple[str, ...]] = ()
    """Attributes that :meth:`state` saves and that are pytrees like the parameters, or ``None``."""

    def __init__(self, number: int, task: Task) -> None:
        self.number, self.task = number, task
        self.num_steps = 0
        self.loss: Any = None
        # The result of `task.init`, such as optimizer state, which the first local step creates. It
        # may be None, so `_begun` records whether it exists.
        self._state: Any = None
        self._begun = False
        self.residual: Any = None
        self._moves = True  # False if its steps return gradients, which only the server applies

    def agree(self, server: AnyServer) -> None:  # noqa: B027
        """Tells ``server.agree`` what this worker pushes; by default nothing is checked."""

    @abc.abstractmethod
    def run(self) -> Run:
        """Yields requests without end, starting from the state in the attributes."""

    def lose_unsent(self) -> None:  # noqa: B027
        """Discards updates that were computed but not pushed before the worker was restarted."""

    def state(self) -> dict[str, Any]:
        """The state of the worker as plain data: containers, numbers and arrays.

        Arrays are not copied, and later steps do not change them.
        """
        state = {name: getattr(self, name) for name in self.remembered}
        for name in self.remembered_models:
            state[name] = _flat(getattr(self, name))
        # "task_state" is passed through `task.step`; "task" is stored inside a `StatefulTask`.
        state["task_state"] = _flat(self._state) if self._begun else None
        if isinstance(self.task, StatefulTask):
            state["task"] = _flat(self.task.state(self.number))
        return state

    def load_state(self, state: dict[str, Any], params: PyTree) -> None:
        """Restores a result of :meth:`state`.

        Args:
          state: State of a worker of the same class, with the same kind of task.
          params: A pytree with the structure of the parameters; its values are not used.

        Raises:
          ValueError: the state is from another kind of worker, or has another number of leaves.
        """
        expected = set(self.state())
        if set(state) != expected:
            raise ValueError(
                f"load_state: the saved state of worker {self.number} belongs to another type of "
                f"worker; unexpected: {sorted(set(state) - expected)}, missing: "
                f"{sorted(expected - set(state))}; expected the state of a {type(self).__name__}."
            )
        for name in self.remembered:
            setattr(self, name, state[name])
        for name in self.remembered_models:
            setattr(self, name, _unflat(name, state[name], params))
        self._begun = state["task_state"] is not None
        if self._begun:
            like = self.task.init(self.number, params)
            self._state = _unflat("task_state", state["task_state"], like)
        if isinstance(self.task, StatefulTask):
            like = self.task.state(self.number)
            self.task.load_state(self.number, _unflat("task", state["task"], like))

    def rehearse(self, params: PyTree) -> PyTree:
        """Takes two local steps without changing the state, to compile them; returns the update."""
        before = self.task.state(self.number) if isinstance(self.task, StatefulTask) else None
        _, update = copy.copy(self)._local_steps(params, 2, self._towards(params))
        if isinstance(self.task, StatefulTask):
            self.task.load_state(self.number, before)
        return jax.block_until_ready(update)

    def _towards(self, params: PyTree) -> ProximalTerm | None:
        """An example of the argument ``towards`` of the worker's local steps, or ``None``."""
        return None

    def _local_steps(
        self,
        params: PyTree,
        count: int,
        towards: ProximalTerm | None = None,
        *,
        goes_on: bool = True,
    ) -> Any:
        """Takes local steps; returns ``(params, sum of the updates)``.

        Pass ``goes_on=False`` if the returned parameters will be discarded: the last update is then
        not added to them. If the sum is not finite, it raises `NotFinite` and keeps the old state.
        """
        if not self._begun:
            self._state, self._begun = self.task.init(self.number, params), True
        summed: PyTree = None
        state, loss = self._state, self.loss
        for i in range(count):
            update, state, loss = self.task.step(
                self.number, params, state, self.num_steps, towards
            )
            self.num_steps += 1
            if self._moves and (goes_on or i < count - 1):
                params = tree_add(params, update)
            summed = update if summed is None else tree_add(summed, update)
        check_finite(summed, self.number)
        self._state, self.loss = state, loss
        return params, summed


def tree_add(x: PyTree, y: PyTree, scale: float = 1.0) -> PyTree:
    """``x + scale * y``, leaf by leaf, keeping the dtypes of the NumPy leaves of ``x``."""
    if scale == 1:
        return jax.tree.map(lambda a, b: _as(a + b, a), x, y)
    return jax.tree.map(lambda a, b: _as(a + scale * b, a), x, y)


def _flat(tree: PyTree) -> list[Any] | None:
    return None if tree is None else jax.tree.leaves(tree)


def _unflat(name: str, leaves: list[Any] | None, like: PyTree) -> PyTree:
    if leaves is None:
        return None
    structure: Any = jax.tree.structure(like)
    if structure.num_leaves != len(leaves):
        raise ValueError(
            f"load_state: the saved {name!r} has {len(leaves)} leaves, but {structure.num_leaves} "
            "are expected; use the task and optimizer that were saved."
        )
    return jax.tree.unflatten(structure, leaves)


def _as(value: Any, like: Any) -> Any:
    """Casts ``value`` to the dtype of ``like``, but only if ``like`` is a NumPy array."""
    return np.asarray(value, like.dtype) if isinstance(like, np.ndarray) else value


class OptaxTask(Task):
    """Local steps of an Optax optimizer; the step is compiled once.

    ``update, state = tx.update(grad loss(params, batch, key), state, params)``. The first step
    raises ``ValueError`` if the loss updates a model's state, such as BatchNorm's statistics.

    Args:
      loss_fn: ``(params, batch, key) -> (loss, metrics)``, as for ``jdml.train.make_step``.
      tx: Any Optax optimizer; with ``optax.identity()`` the workers push gradients.
      batches: ``(worker, index) -> batch``, the mini-batch of a worker's step ``index``. If it
        depends on these arguments alone, runs are reproducible and can be resumed.
      seed: Seed of the random keys, which differ by worker and step.
    """

    def __init__(
        self,
        loss_fn: Callable[..., tuple[jax.Array, Any]],
        tx: optax.GradientTransformation,
        batches: Callable[[int, int], PyTree],
        seed: int = 0,
    ) -> None:
        self.tx, self.batches = optax.with_extra_args_support(tx), batches
        key = jax.random.key(seed)

        def step(
            params: PyTree, state: Any, batch: PyTree, worker: Any, index: Any, towards: Any
        ) -> tuple[PyTree, Any, jax.Array]:
            rng = jax.random.fold_in(jax.random.fold_in(key, worker), index)
            (loss, aux), gradients = jax.value_and_grad(loss_fn, has_aux=True)(params, batch, rng)
            _check_no_state(loss_fn, params, batch, rng, aux)
            if towards is not None:
                gradients = jax.tree.map(
                    lambda g, x, c: (g + towards.rho * (x - c)).astype(g.dtype),
                    gradients,
                    params,
                    towards.centre,
                )
            update, state = self.tx.update(gradients, state, params)
            return update, state, loss

        self._init, self._step = jax.jit(self.tx.init), jax.jit(step)
        self._sign: int | None = None

    def returns(self, params: PyTree) -> str | None:
        """``"updates"`` if the optimizer descends, ``"gradients"`` if it ascends, else ``None``."""
        if self._sign is None:
            self._sign = find_sign(self.tx, params)
        return {-1: UPDATES, 1: GRADIENTS}.get(self._sign)

    def init(self, worker: int, params: PyTree) -> Any:
        return self._init(params)

    def step(
        self,
        worker: int,
        params: PyTree,
        state: Any,
        index: int,
        towards: ProximalTerm | None = None,
    ) -> tuple[PyTree, Any, jax.Array]:
        return self._step(params, state, self.batches(worker, index), worker, index, towards)


def _check_no_state(
    loss_fn: Callable[..., Any], params: PyTree, batch: PyTree, key: jax.Array, aux: PyTree
) -> None:
    """Raises ``ValueError`` if the loss returns a model's state, or updates one in ``params``."""
    from jdml.sharding.trees import lost_writes  # It imports Flax, which is slow.

    remedy = "Use LayerNorm or GroupNorm, or a method of jdml.aggregate in jdml.Trainer."
    computed = jax.tree.map(lambda x: x if isinstance(x, jax.core.Tracer) else None, aux)
    if returned := lost_writes.find_state_in_params(computed):
        raise ValueError(f"OptaxTask cannot keep the state {min(returned)!r} of the loss. {remedy}")
    if state := lost_writes.find_state_in_params(params):
        lost_writes.check_no_lost_writes(
            "OptaxTask",
            lambda params, _, batch, key: loss_fn(params, batch, key)[0],
            state,
            (params, None, batch, key),
            remedy,
        )
