"""Describes a task to the planner, whose cost model both searches ask."""

import functools
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import jax
from jax.sharding import AbstractMesh, AxisType

from jdml._typing import PyTree
from jdml.aggregate.description import PlacedMethod, find_methods
from jdml.plan.chips.topology import topology_of
from jdml.plan.layout import Layout
from jdml.plan.traced.case import LossCase, Remat
from jdml.plan.traced.costs import TracedCostModel
from jdml.rewrite import in_pieces
from jdml.train.state import WorkerRegion
from jdml.train.step.assembly import WORKERS
from jdml.train.step.frozen import trainable
from jdml.train.step.offload import HOST
from jdml.trainer.choose.pieces import PieceChoices
from jdml.trainer.task.task import Task


class TaskCosts:
    """The cost model of a task on these devices, and those of its loss in pieces.

    Nothing is traced until a model or the pieces are asked for.
    """

    def __init__(self, task: Task, devices: Sequence[Any], remat: Remat) -> None:
        self.task, self.devices, self._remat = task, devices, remat
        self.pieces = PieceChoices(task)
        self._models = functools.cache(self._make_model)
        self._worker_bytes = functools.cache(self._bytes_of_worker)

    @property
    def model(self) -> TracedCostModel:
        """The cost model of the loss without pieces."""
        return self.model_in(1)

    def model_in(self, pieces: int) -> TracedCostModel:
        """The cost model of the loss in so many pieces."""
        return self._models(pieces)

    def piece_counts(self) -> Iterator[int]:
        """The numbers of pieces to try, ascending. Pieces are a kind of recomputation."""
        return iter(() if self._remat == "none" else self.pieces)

    def exchanges_weights(self) -> bool:
        """Whether a method of the chain says that it does, as local SGD and gossip do."""
        found: list[PlacedMethod] = []
        init = self.task.optimizer.init
        self._on_worker(lambda params: found.extend(find_methods(init, params)), len(self.devices))
        return any(x.description.exchanges == "weights" for x in found)

    def _make_model(self, pieces: int) -> TracedCostModel:
        task = self.task
        given = LossCase(
            in_pieces(task.loss, pieces) if pieces > 1 else task.loss,
            task.params,
            task.batch,
            topology_of(self.devices, memory=1),  # each question names the memory
            accumulate=task.accumulate,
            model_state=task.model_state,
            sample_dims=task.sample_dims,
            frozen=task.options.frozen,
            remat=self._remat,
            more_axes=("seq",) if task.is_left_to_jdml else (),
            whole_batch=task.whole_batch and not task.options.loss_per_part,
        )
        return TracedCostModel(
            given, task.loss_per_worker, task.may_accumulate, self._optimizer_bytes
        )

    def _optimizer_bytes(self, layout: Layout) -> float:
        if self.task.has_workers:
            return self._worker_bytes(layout.data)
        return self._worker_bytes(1) / (layout.data if self.task.options.zero else 1)

    def _bytes_of_worker(self, num_workers: int) -> float:
        """What the chain and the moving average of one worker take of its devices."""
        task, trained = self.task, trainable(self.task.trained)
        size: float = sum(_sizes(self._on_worker(task.optimizer.init, num_workers)))
        if task.options.optimizer_memory == HOST:  # it comes for one weight at a time
            size *= max(_sizes(trained)) / sum(_sizes(trained))
        return size + (sum(_sizes(task.model_state["average"])) if task.average else 0)

    def _on_worker(self, init: Callable[[PyTree], PyTree], num_workers: int) -> PyTree:
        """The shapes of ``init(params)`` on one of so many workers; ``()`` if it refuses them."""
        trained = trainable(self.task.trained)
        mesh: Any = AbstractMesh((num_workers,), (WORKERS,), (AxisType.Auto,))
        region = WorkerRegion(mesh, WORKERS if self.task.has_workers else ())
        try:
            with jax.set_mesh(None):
                return region.trace(init, (trained,), (jax.tree.map(lambda _: False, trained),))[0]
        except ValueError:  # the chain is for another number of workers, and the step will say so
            return ()


def _sizes(tree: PyTree) -> list[int]:
    return [x.size * x.dtype.itemsize for x in jax.tree.leaves(tree)]
