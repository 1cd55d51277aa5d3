"""Converts the user's batches to arrays, and reports common mistakes.

Batches are compared with the example batch, for which the step is planned and compiled.
"""

from collections.abc import Callable, Container, Mapping
from typing import Any

import jax
import jax.numpy as jnp

from jdml._checks import abridged
from jdml._typing import PyTree
from jdml.sharding.batches.samples import resolve_sample_dims
from jdml.sharding.multihost.batches import HostBatch, global_shapes
from jdml.sharding.multihost.weights import find_differing_arrays
from jdml.sharding.paths import leaves_with_paths
from jdml.sharding.trees.divisibility import get_leaf_shape
from jdml.train import PoissonSample
from jdml.train.running.batch_arrays import as_arrays
from jdml.train.running.loaders import make_resumable

_BATCHING_HINT = "a list such as [(x[i : i + 64], y[i : i + 64]) for i in range(0, len(x), 64)]"


class BatchReader:
    """A callable that converts a batch to arrays, and logs once which text columns it drops.

    Attributes:
      example: The global shapes of the example batch, across all processes.
      is_joined: Whether that batch concatenates different examples from the processes.
      equal_paths: If so, its arrays that are nevertheless the same in all processes.
      is_placed: Whether the example batch is already sharded over a mesh.
      shardings: The sharding of each leaf of the example batch, or None.
      to_planner: Relabels arrays on the user's mesh with the axis names and types that jdml uses
        internally. The Trainer sets it once it has a mesh.

    Raises:
      ValueError: the example is not a single batch.
    """

    def __init__(
        self, example: Any, host_batch: HostBatch, sample_dims: PyTree, log: Callable[[str], None]
    ) -> None:
        self._log, self._logged = log, set[str]()
        self.to_planner: Callable[[PyTree], PyTree] = lambda batch: batch
        if example is None or callable(example) or _is_loader(example):
            raise ValueError(
                f"Trainer: the example batch is a {type(example).__name__}; expected one batch of "
                "arrays, such as next(iter(loader))."
            )
        example = unwrap_batch(example)
        if not any(isinstance(x, jax.ShapeDtypeStruct) for x in jax.tree.leaves(example)):
            example = self(example)
        if all(dim is None for dim in resolve_sample_dims("Trainer", example, sample_dims)):
            raise ValueError("Trainer: the example batch has no array with samples.")
        self.shardings: list[Any] = [getattr(x, "sharding", None) for x in jax.tree.leaves(example)]
        self.is_placed = all(isinstance(x, jax.NamedSharding) for x in self.shardings)
        self.example = self._joined = global_shapes(example, host_batch, sample_dims)
        named = leaves_with_paths(example)
        self._own_shapes = {path: get_leaf_shape(x) for path, x in named}
        joined = {}
        for (path, own), leaf in zip(named, jax.tree.leaves(self.example), strict=True):
            if get_leaf_shape(own) != leaf.shape:
                joined[path] = own
        self.is_joined = bool(joined)
        self.equal_paths = _find_equal_paths(joined)

    def join_all_but(self, paths: Container[str]) -> None:
        """Sets ``example`` to the global shapes, except that ``paths`` keep one process's shape.

        This is for arrays that all examples share, which the processes must not concatenate.
        """
        leaves = []
        for path, leaf in leaves_with_paths(self._joined):
            leaves.append(leaf.update(shape=self._own_shapes[path]) if path in paths else leaf)
        self.example = jax.tree.unflatten(jax.tree.structure(self._joined), leaves)

    def __call__(self, batch: Any) -> PyTree:
        return self.to_planner(as_arrays(batch, self._log_once))

    def for_step(self, batch: Any) -> PyTree:
        """Converts and validates a training batch.

        Raises:
          ValueError: the batch looks like a single example, or like one column of the dataset.
        """
        batch = self(batch)
        given, expected = jax.tree.leaves(unwrap_batch(batch)), jax.tree.leaves(self.example)
        if hasattr(batch, "shape") and len(expected) > 1:
            problem = "is a single array"
        elif [x.ndim + 1 for x in given] == [x.ndim for x in expected]:
            problem = "is a single row"
        else:
            return batch
        shapes = [abridged([x.shape for x in leaves], 3) for leaves in (given, expected)]
        raise ValueError(
            f"Trainer: a batch {problem}, {shapes[0]}, but the example has {shapes[1]}. Pass the "
            f"data in batches: a loader with a batch size, or {_BATCHING_HINT}."
        )

    def matches_example(self, batch: PyTree) -> bool:
        """Checks whether this batch can reuse the program compiled for the example batch."""
        given, structure = jax.tree.flatten(unwrap_batch(batch))
        expected = jax.tree.leaves(self.example)
        expected_structure: Any = jax.tree.structure(self.example)
        return expected_structure == structure and all(
            (x.shape, jnp.result_type(x), getattr(x, "committed", False))
            == (y.shape, y.dtype, self.is_placed)
            for x, y in zip(given, expected, strict=True)
        )

    def first_batch_matches(self, batches: Any) -> bool:
        """Checks whether ``batches`` is a list or tuple whose first batch matches the example."""
        is_listed = isinstance(batches, list | tuple) and len(batches) > 0
        return is_listed and self.matches_example(self(batches[0]))

    def for_fit(self, batches: Any) -> Any:
        """Wraps the ``batches`` argument of ``fit`` in a resumable iterator."""
        # Peeking into a loader might change its order, so a loader's batches are only checked when
        # the run reads them.
        if (isinstance(batches, list | tuple) or hasattr(batches, "dtype")) and len(batches):
            self.for_step(batches[0])
        return make_resumable(batches, self.for_step)

    def _log_once(self, line: str) -> None:
        if line not in self._logged:
            self._logged.add(line)
            self._log(line)


def unwrap_batch(batch: PyTree) -> PyTree:
    """Returns the examples of a DP-SGD ``PoissonSample``, and any other batch unchanged."""
    return batch.rows if isinstance(batch, PoissonSample) else batch


def _find_equal_paths(arrays: Mapping[str, Any]) -> set[str]:
    if len(arrays) < 2:  # A single array must hold the examples.
        return set()
    differing = find_differing_arrays(list(arrays.values()), "its example batch")
    return {path for index, path in enumerate(arrays) if index not in differing}


def _is_loader(x: Any) -> bool:
    is_leaf = jax.tree_util.all_leaves([x])
    return is_leaf and not (hasattr(x, "shape") or isinstance(x, Mapping))
