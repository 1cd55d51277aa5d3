"""Builds the cost models that estimate a task's step time and memory without compiling.

The mesh search and the memory search in ``jdml.plan`` rank their candidates with a
``TracedCostModel``. ``TaskCosts`` creates that model from a Trainer's ``Task``, and supplies the
size of the optimizer state. Computing large intermediate arrays in chunks changes the loss's jaxpr,
so there is a separate cost model for each number of chunks.
"""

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
from jdml.train.step.frozen import filter_trainable
from jdml.train.step.offload import HOST
from jdml.trainer.planning.chunking import ChunkChoices
from jdml.trainer.task.task import Task


class TaskCosts:
    """The cost models of a task on given devices, traced on first use and cached.

    Attributes:
      chunk_choices: The numbers of chunks that have an effect on the loss.
    """

    def __init__(self, task: Task, devices: Sequence[Any], remat: Remat) -> None:
        self.task, self.devices, self._remat = task, devices, remat
        self.chunk_choices = ChunkChoices(task)
        self._models = functools.cache(self._make_model)
        self._worker_bytes = functools.cache(self._compute_worker_bytes)

    @property
    def model(self) -> TracedCostModel:
        """The cost model of the loss without chunking."""
        return self.chunked_model(1)

    def chunked_model(self, num_chunks: int) -> TracedCostModel:
        """Returns the cost model of the loss with its largest array in ``num_chunks`` chunks."""
        return self._models(num_chunks)

    def chunk_counts(self) -> Iterator[int]:
        """Returns the numbers of chunks to try, in ascending order.

        Chunking recomputes values in the backward pass, so ``remat="none"`` disables it.
        """
        return iter(() if self._remat == "none" else self.chunk_choices)

    def exchanges_weights(self) -> bool:
        """Checks whether the optimizer exchanges weights between workers, as local SGD does."""
        methods: list[PlacedMethod] = []
        init = self.task.optimizer.init
        self._eval_shape_on_worker(
            lambda params: methods.extend(find_methods(init, params)), len(self.devices)
        )
        return any(x.description.exchanges == "weights" for x in methods)

    def _make_model(self, num_chunks: int) -> TracedCostModel:
        task = self.task
        case = LossCase(
            in_pieces(task.loss, num_chunks) if num_chunks > 1 else task.loss,
            task.params,
            task.batch,
            topology_of(self.devices, memory=1),  # A placeholder; each query passes the memory.
            accumulate=task.accumulate,
            model_state=task.model_state,
            sample_dims=task.sample_dims,
            frozen=task.options.frozen,
            remat=self._remat,
            more_axes=("seq",) if task.auto_shards_activations else (),
            whole_batch=task.whole_batch and not task.options.loss_per_part,
        )
        return TracedCostModel(
            case, task.loss_per_worker, task.may_accumulate, self._optimizer_bytes
        )

    def _optimizer_bytes(self, layout: Layout) -> float:
        """Returns the bytes of optimizer state per position on the layout's ``data`` axis."""
        if self.task.has_workers:
            return self._worker_bytes(layout.data)
        return self._worker_bytes(1) / (layout.data if self.task.options.zero else 1)

    def _compute_worker_bytes(self, num_workers: int) -> float:
        """Returns the device memory of one worker's optimizer state and moving average."""
        task, trained = self.task, filter_trainable(self.task.trained)
        size: float = sum(_leaf_bytes(self._eval_shape_on_worker(task.optimizer.init, num_workers)))
        # Offloaded state is moved to the devices for one weight at a time.
        if task.options.optimizer_memory == HOST:
            size *= max(_leaf_bytes(trained)) / sum(_leaf_bytes(trained))
        return size + (sum(_leaf_bytes(task.model_state["average"])) if task.average else 0)

    def _eval_shape_on_worker(self, init: Callable[[PyTree], PyTree], num_workers: int) -> PyTree:
        """Returns the shapes of ``init(params)`` on one of ``num_workers``; ``()`` if it raises."""
        trained = filter_trainable(self.task.trained)
        mesh: Any = AbstractMesh((num_workers,), (WORKERS,), (AxisType.Auto,))
        region = WorkerRegion(mesh, WORKERS if self.task.has_workers else ())
        try:
            with jax.set_mesh(None):
                return region.trace(init, (trained,), (jax.tree.map(lambda _: False, trained),))[0]
        except ValueError:  # The optimizer needs another number of workers; the step reports that.
            return ()


def _leaf_bytes(tree: PyTree) -> list[int]:
    return [x.size * x.dtype.itemsize for x in jax.tree.leaves(tree)]
