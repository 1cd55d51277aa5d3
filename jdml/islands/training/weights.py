"""Reads an island's trained weights from its devices, and applies global updates to its state.

Islands exchange weights as flat host vectors. When a round's result arrives, the parameters are
either *shifted* by the difference of two vectors, or *reset* to the global model.
"""

import collections
import functools
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.sharding import NamedSharding, PartitionSpec

from jdml._typing import PyTree
from jdml.islands.encoding.layout import FlatVectorMap
from jdml.islands.encoding.rules import Rule
from jdml.islands.encoding.vectors import Vector
from jdml.islands.training import transfer
from jdml.islands.training.origins import origins
from jdml.islands.training.transfer import Spans
from jdml.sharding.paths import leaves_with_paths
from jdml.sharding.user_mesh.explicit import call_on_auto_axes
from jdml.train import Step, TrainState
from jdml.train.saving.chain import is_schedule
from jdml.train.saving.digest import digest_arrays


def describe_leaves(trained: PyTree) -> list[list[Any]]:
    """``[path, shape, dtype]`` of each leaf, which may be abstract."""
    return [[path, list(x.shape), str(x.dtype)] for path, x in leaves_with_paths(trained)]


class DeviceWeights:
    """The trained weights of a step. Every process calls the methods, with its own vectors.

    If the island's workers have models of their own, its weights are their mean, and a shift moves
    each of them. It also moves the copies of the parameters that a transformation keeps, such as
    the anchor of an inner DiLoCo or the slices of a sharded server, which would otherwise undo it.
    Besides the state, host and devices hold only a bounded chunk of weights (:mod:`.transfer`).

    Tracing the initialization of ``(params, opt_state)`` shows which of its leaves must move:
    *copies* start equal to a parameter, and *derived* leaves are computed from parameters in
    another way. Below, ``i`` and ``sources`` index the trained parameters, while ``j`` and
    ``targets`` index the leaves of ``(params, opt_state)``.

    Attributes:
      leaves: ``[path, shape, dtype]`` of each trained leaf.
      frozen: A digest of the frozen weights, if any.
      transfer: Copies weights between devices and vectors. At first, process 0 holds all elements.

    Raises:
      ValueError: the optimizer's schedules cannot follow the step number.
    """

    def __init__(self, made: Step, params: PyTree, model_state: PyTree, rule: Rule) -> None:
        self._step = made.step
        self.mesh = made.step.mesh
        abstract = made.init.abstract(params, 0, model_state)
        nodes = jax.tree.leaves(abstract.opt_state, lambda x: isinstance(x, optax.MultiStepsState))
        if any(isinstance(x, optax.MultiStepsState) for x in nodes):
            raise ValueError(
                "Islands set the optimizer's schedules to the job's step number, which "
                "optax.MultiSteps does not count; use accumulate=N instead."
            )
        trained = self._step.layout.trained(params)
        self._structure = jax.tree.structure(trained)
        named = leaves_with_paths(trained)
        self.leaves = describe_leaves(trained)
        layout = FlatVectorMap([tuple(shape) for _, shape, _ in self.leaves], rule)
        self.transfer = transfer.Transfer(layout, self.mesh, [slice(0, layout.size)])
        # The shape, dtype and sharding of each trained parameter, without a worker dim.
        self._like = [
            jax.ShapeDtypeStruct(x.shape, stored.dtype, sharding=_for_one_worker(stored, x.ndim))
            for (_, x), stored in zip(named, jax.tree.leaves(abstract.params), strict=True)
        ]
        frozen = self._step.frozen
        self.frozen = f"{sum(digest_arrays(frozen)) % 2**64:016x}" if frozen else None
        self._model_state = jax.eval_shape(lambda: model_state)
        self._stored = jax.tree.leaves((abstract.params, abstract.opt_state))
        call_on_auto_axes(self._find_dependent_leaves, self.mesh)

    def trained(self, params: PyTree) -> PyTree:
        """All parameters without the frozen ones."""
        return self._step.layout.trained(params)

    def read(self, params: PyTree, into: Vector | None, spans: Spans = None) -> None:
        """Fills a vector with trained parameters; a process without a share passes None.

        Pass ``state.params`` as they are stored; the workers' mean is taken chunk by chunk.
        """
        leaves = jax.tree.leaves(params)
        call_on_auto_axes(lambda leaves: self.transfer.read(leaves, into, spans), self.mesh, leaves)

    def placed(self, vector: Vector | None) -> PyTree:
        """A vector as new arrays on the devices, sharded like one worker's parameters."""
        vectors, leaves = [] if vector is None else [vector], range(len(self._like))
        arrays = call_on_auto_axes(lambda: self._placed(leaves, vectors), self.mesh)
        return jax.tree.unflatten(self._structure, arrays)

    def move(
        self,
        state: TrainState,
        target: Vector | None,
        base: Vector | None,
        reset: bool,
        spans: Spans = None,
    ) -> TrainState:
        """Adds ``target - base`` to the parameters, or with ``reset`` replaces them by ``target``.

        The vectors are 0 outside the ``spans``. The state is donated.
        """
        vectors = [x for x in (target, None if reset else base) if x is not None]
        leaves, structure = jax.tree.flatten((state.params, state.opt_state))

        def move_all(leaves: list[jax.Array]) -> list[jax.Array]:
            copies = {i: [leaves[j] for j in targets] for i, targets in self._copies.items()}
            for i, moved in self.transfer.move(copies, vectors, reset, spans).items():
                for j, x in zip(self._copies[i], moved, strict=True):
                    leaves[j] = x
            for sources, targets, program in self._derived:
                arrays = [transfer.on_device(leaves[j]) for j in targets]
                moved = program(arrays, self._placed(sources, vectors), reset, 1.0)
                for j, x in zip(targets, jax.block_until_ready(moved), strict=True):
                    leaves[j] = transfer.put(x, self._stored[j].sharding)
            return leaves

        leaves = call_on_auto_axes(move_all, self.mesh, leaves)
        params, opt_state = jax.tree.unflatten(structure, leaves)
        return state._replace(params=params, opt_state=opt_state)

    def _placed(self, leaves: Sequence[int], vectors: Sequence[Vector]) -> list[jax.Array]:
        zeros = _zeros(tuple(self._like[i] for i in leaves))()
        copies = {i: [x] for i, x in zip(leaves, zeros, strict=True)}
        return [x for (x,) in self.transfer.move(copies, vectors, True).values()]

    def _initial(self, values: Sequence[jax.Array]) -> list[jax.Array]:
        """Returns the leaves of ``(params, opt_state)``, initialized from ``values``."""
        model_state = jax.tree.map(jnp.zeros_like, self._model_state)
        params = jax.tree.unflatten(self._structure, values)
        state = self._step.function.initial_state(params, jax.random.key(0), model_state)
        return jax.tree.leaves((state.params, state.opt_state))

    def _find_dependent_leaves(self) -> None:
        """Finds the stored leaves that begin as copies of a parameter, or are derived from some."""
        # Maps a parameter's index to the indices of its copies, including the parameter itself.
        self._copies: dict[int, list[int]] = collections.defaultdict(list)
        derived: dict[frozenset[int], list[int]] = collections.defaultdict(list)
        for j, (sources, is_copy) in enumerate(origins(self._initial, self._like)):
            if is_copy:
                self._copies[min(sources)].append(j)
            elif sources and jnp.issubdtype(self._stored[j].dtype, jnp.floating):
                derived[sources].append(j)
        # One (sources, targets, jitted update) per chunk of derived leaves.
        self._derived: list[tuple[list[int], list[int], Any]] = []
        for group in transfer.grouped(
            derived, lambda key: sum(self._like[i].size for i in key), transfer.BATCH
        ):
            leaves = sorted(set().union(*group))
            targets = [j for key in group for j in derived[key]]
            self._derived.append((leaves, targets, self._derived_mover(leaves, targets)))

    def _derived_mover(self, sources: list[int], targets: list[int]) -> Any:
        """Returns a jitted update of derived leaves, such as slices, from their full sources.

        A reset sets a leaf to ``init(values)``. A shift adds ``init(values) - init(0)``, which is
        exact if the initialization is affine in the parameters.
        """

        def filled(number: Any) -> list[jax.Array]:
            return [jnp.full(x.shape, number, x.dtype) for x in self._like]

        def follow(arrays: Any, values: Any, reset: Any, one: Any) -> list[jax.Array]:
            given = dict(enumerate(filled(0))) | dict(zip(sources, values, strict=True))
            zeros, ones, new = map(self._initial, (filled(0), filled(one), [*given.values()]))
            # A leaf that is initialized as 0 * parameter is not a copy, so it stays unchanged.
            return [
                jnp.where(
                    jnp.any(jnp.abs(ones[j] - zeros[j]) > 0),
                    jnp.where(reset, new[j], x + (new[j] - zeros[j])),
                    x,
                )
                for j, x in zip(targets, arrays, strict=True)
            ]

        shardings = [_device_memory(self._stored[j].sharding) for j in targets]
        return jax.jit(follow, out_shardings=shardings, donate_argnums=0)


@functools.cache
def _zeros(like: tuple[jax.ShapeDtypeStruct, ...]) -> Any:
    shardings = [x.sharding for x in like]
    return jax.jit(lambda: [jnp.zeros(x.shape, x.dtype) for x in like], out_shardings=shardings)


def with_step_shifted(state: TrainState, steps: int) -> TrainState:
    """Adds to the step number, and to the counts of Optax's schedules; Adam's own count stays."""

    def add(count: jax.Array) -> jax.Array:
        return jax.device_put(transfer.on_device(count) + np.int32(steps), count.sharding)

    def follow(node: Any) -> Any:
        return node._replace(count=add(node.count)) if is_schedule(node) else node

    opt_state = jax.tree.map(follow, state.opt_state, is_leaf=is_schedule)
    return state._replace(step=add(state.step), opt_state=opt_state)


def _for_one_worker(stored: jax.ShapeDtypeStruct, ndim: int) -> NamedSharding:
    sharding: Any = stored.sharding
    return NamedSharding(sharding.mesh, PartitionSpec(*sharding.spec[stored.ndim - ndim :]))


def _device_memory(sharding: Any) -> NamedSharding:
    return NamedSharding(sharding.mesh, sharding.spec)
