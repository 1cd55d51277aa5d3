"""Copies an island's trained weights off its devices, and moves its training state."""

import itertools
import json
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.experimental import multihost_utils
from jax.sharding import NamedSharding, PartitionSpec
from optax.schedules._inject import WrappedScheduleState  # of inject_hyperparams; not exported

from jdml.islands.formats import Floats
from jdml.islands.layout import Layout
from jdml.islands.records import to_json
from jdml.runtime import hosts
from jdml.sharding.explicit import call_on_auto_axes
from jdml.sharding.host_arrays import broadcast_from_first
from jdml.sharding.paths import leaves_with_paths
from jdml.train import Step, TrainState
from jdml.train.saving.digest import digest_arrays

PyTree = Any

_SCHEDULES = (optax.ScaleByScheduleState, WrappedScheduleState)
_KEPT = 1000  # messages; no process is further behind, because steps have collectives
_messages = itertools.count()  # counts equally in every process


def from_first(function: Callable[[], Any]) -> Any:
    """Calls a function in process 0; all get its JSON result, ``ValueError`` or ``OSError``.

    It goes through the coordinator, so the host does not wait for the devices.
    """
    if jax.process_count() == 1:
        return function()
    client, number = hosts._client(), next(_messages)
    if jax.process_index() != 0:
        kind, value = json.loads(client.blocking_key_value_get(f"jdml/island/{number}", 2**31 - 1))
        if kind:
            raise (OSError if kind == "OSError" else ValueError)(value)
        return value
    if number >= _KEPT:
        client.key_value_delete(f"jdml/island/{number - _KEPT}")
    try:
        value = function()
    except (OSError, ValueError) as error:
        kind = "OSError" if isinstance(error, OSError) else "ValueError"
        client.key_value_set(f"jdml/island/{number}", json.dumps([kind, str(error)]))
        raise
    client.key_value_set(f"jdml/island/{number}", to_json(["", value]).decode())
    return value


class Weights:
    """The trained weights of a step. Every process calls the methods; process 0 has the vectors.

    If the island's workers have models of their own, its weights are their mean, and a shift moves
    each of them. It also moves the copies of the parameters that a transformation keeps, such as
    the anchor of an inner DiLoCo or the slices of a sharded server, which would otherwise undo it.

    Attributes:
      leaves: ``[path, shape, dtype]`` of each trained leaf.
      frozen: A digest of the frozen weights, if any.

    Raises:
      ValueError: the optimiser's schedules cannot follow the step number.
    """

    def __init__(self, made: Step, params: PyTree, model_state: PyTree) -> None:
        self._step, self._program = made.step, made.step._program
        self.mesh = self._program.mesh
        abstract = made.init.abstract(params, 0, model_state)
        if _nodes(abstract.opt_state, optax.MultiStepsState):
            raise ValueError(
                "Islands set the optimiser's schedules to the job's step number, which "
                "optax.MultiSteps does not count; use make_step(..., accumulate=N) instead."
            )
        trained = self._program.trained(params)
        self._structure = jax.tree.structure(trained)
        named = leaves_with_paths(trained)
        self.leaves = [[path, list(x.shape), str(x.dtype)] for path, x in named]
        self._like = [
            jax.ShapeDtypeStruct(x.shape, stored.dtype, sharding=_for_one_worker(stored, x.ndim))
            for (_, x), stored in zip(named, jax.tree.leaves(abstract.params), strict=True)
        ]
        frozen = self._step.frozen
        self.frozen = f"{sum(digest_arrays(frozen)) % 2**64:016x}" if frozen else None
        self._model_state = jax.eval_shape(lambda: model_state)
        self._stored = jax.tree.leaves((abstract.params, abstract.opt_state))
        self._moving: list[int] = []
        self._move: Any = None

    def read(self, params: PyTree, layout: Layout) -> Floats:
        """The vector of trained parameters without a worker dim."""
        is_first = jax.process_index() == 0
        vector = np.zeros(layout.size if is_first else 0, np.float32)
        for i, x in enumerate(jax.tree.leaves(params)):
            if isinstance(x, jax.Array) and not (x.is_fully_addressable or x.is_fully_replicated):
                x = multihost_utils.process_allgather(x, tiled=True)
            if is_first:
                layout.write(vector, i, np.asarray(x))
        return vector

    def trained(self, params: PyTree) -> PyTree:
        """All parameters without the frozen ones."""
        return self._program.trained(params)

    def of(self, state: TrainState) -> PyTree:
        """The island's trained parameters."""
        return self._step.consensus(state)[0]

    def move(self, state: TrainState, leaf: Callable[[int], Floats], reset: bool) -> TrainState:
        """Adds ``leaf(i)`` to the i-th parameter, or replaces it; the state is donated."""
        if self._move is None:
            call_on_auto_axes(self._prepare, self.mesh)
        leaves, structure = jax.tree.flatten((state.params, state.opt_state))
        moving = [_on_device(leaves[i]) for i in self._moving]
        moved = call_on_auto_axes(self._move, self.mesh, moving, list(self._placed(leaf)), reset)
        for i, x in zip(self._moving, moved, strict=True):
            leaves[i] = jax.device_put(x, self._stored[i].sharding)
        params, opt_state = jax.tree.unflatten(structure, leaves)
        return state._replace(params=params, opt_state=opt_state)

    def _placed(self, leaf: Callable[[int], Floats]) -> Iterator[jax.Array]:
        for i, like in enumerate(self._like):
            value = leaf(i) if jax.process_index() == 0 else np.zeros(like.shape, np.float32)
            if jax.process_count() > 1:
                value = broadcast_from_first(np.asarray(value))
            whole = np.asarray(value, like.dtype)
            yield jax.make_array_from_callback(like.shape, like.sharding, whole.__getitem__)

    def _initial(self, values: Sequence[jax.Array]) -> list[jax.Array]:
        """The leaves of the parameters and the optimiser's state, had they begun at ``values``."""
        model_state = jax.tree.map(jnp.zeros_like, self._model_state)
        params = jax.tree.unflatten(self._structure, values)
        state = self._program.initial_state(params, jax.random.key(0), model_state)
        return jax.tree.leaves((state.params, state.opt_state))

    def _filled(self, number: Any) -> list[jax.Array]:
        return self._initial([jnp.full(x.shape, number, x.dtype) for x in self._like])

    def _prepare(self) -> None:
        """Finds the leaves that begin as copies of the parameters."""
        floats = [i for i, x in enumerate(self._stored) if jnp.issubdtype(x.dtype, jnp.floating)]

        def differ(one: jax.Array) -> jax.Array:
            zeros, ones = self._filled(0), self._filled(one)
            return jnp.stack([jnp.any(jnp.abs(ones[i] - zeros[i]) > 0) for i in floats])

        everywhere = NamedSharding(self.mesh, PartitionSpec())
        found = np.asarray(jax.jit(differ, out_shardings=everywhere)(1.0))
        self._moving = list(itertools.compress(floats, found))

        def move(leaves: list[jax.Array], values: list[jax.Array], reset: Any) -> list[jax.Array]:
            zeros, new = self._filled(0), self._initial(values)
            return [
                jnp.where(reset, new[i], x + (new[i] - zeros[i]))
                for i, x in zip(self._moving, leaves, strict=True)
            ]

        shardings = [_device_memory(self._stored[i].sharding) for i in self._moving]
        self._move = jax.jit(move, out_shardings=shardings, donate_argnums=0)


def jumped(state: TrainState, steps: int) -> TrainState:
    """Adds to the step number, and to the counts of Optax's schedules; Adam's own count stays."""

    def add(count: jax.Array) -> jax.Array:
        return jax.device_put(_on_device(count) + np.int32(steps), count.sharding)

    def follow(node: Any) -> Any:
        return node._replace(count=add(node.count)) if isinstance(node, _SCHEDULES) else node

    opt_state = jax.tree.map(follow, state.opt_state, is_leaf=lambda x: isinstance(x, _SCHEDULES))
    return state._replace(step=add(state.step), opt_state=opt_state)


def _nodes(tree: PyTree, kind: type) -> list[Any]:
    found = jax.tree.leaves(tree, is_leaf=lambda x: isinstance(x, kind))
    return [x for x in found if isinstance(x, kind)]


def _for_one_worker(stored: jax.ShapeDtypeStruct, ndim: int) -> NamedSharding:
    sharding: Any = stored.sharding
    return NamedSharding(sharding.mesh, PartitionSpec(*sharding.spec[stored.ndim - ndim :]))


def _device_memory(sharding: Any) -> NamedSharding:
    return NamedSharding(sharding.mesh, sharding.spec)


def _on_device(x: jax.Array) -> jax.Array:
    if x.sharding.memory_kind == "pinned_host":
        return jax.device_put(x, _device_memory(x.sharding))
    return x
