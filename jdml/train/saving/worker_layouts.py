"""Infers how a leaf is distributed over workers, to decide if a saved leaf can restore it.

With K workers, an array of logical shape ``[m, n]`` has one of three layouts:

- ``[m, n]``: all workers share it;
- ``[K, m, n]``: each worker has a separate value, along the worker dim;
- ``[K, m / K, n]``: each worker holds a slice (here of dim 0), as in a parameter server.

A saved leaf can restore a leaf of the state if their logical shapes are equal.
"""

from collections.abc import Collection, Mapping
from typing import Any, NamedTuple

from jdml.train.saving.inputs import get_per_worker_paths
from jdml.train.saving.leaves import is_below
from jdml.train.saving.method_records import SavedMethod
from jdml.train.saving.record import Json
from jdml.train.saving.worker_states import WorkerMethod, WorkerState

Shape = tuple[int, ...]


class WorkerDistribution(NamedTuple):
    """The distribution of one leaf over the workers.

    Attributes:
      workers: The size of the worker dim, or None if there is none.
      sliced_dim: If workers hold slices, the logical dim along which the slices are interleaved.
    """

    workers: int | None = None
    sliced_dim: int | None = None


class LeafSource(NamedTuple):
    """The saved leaf from which a leaf of the state is restored.

    Attributes:
      path: Its path in the checkpoint.
      saved, target: The layouts in the checkpoint and in the state.
      force_mean: Whether each worker gets the mean even if the two layouts are equal.
    """

    path: str
    saved: WorkerDistribution = WorkerDistribution()
    target: WorkerDistribution = WorkerDistribution()
    force_mean: bool = False

    @property
    def is_redistributed(self) -> bool:
        """Whether the saved values must be averaged, copied or resliced across workers."""
        return self.saved != self.target or (self.force_mean and self.saved.workers is not None)


class LeafMatcher:
    """A compatibility check between the leaves of a state and of a checkpoint.

    Args:
      metadata: The checkpoint's metadata record.
      saved_methods: Its distributed training methods.
      wanted: The abstract leaves of the state, by path.
      workers: The state's workers and methods, if they are known.
      guessed: For a user's own tree, the leaves whose worker dim may be guessed from their shapes.
        None for the state of a training step, whose optimizer may change its dtypes.
    """

    def __init__(
        self,
        metadata: Json,
        saved_methods: Collection[SavedMethod],
        wanted: Mapping[str, Any],
        workers: WorkerState | None,
        guessed: Collection[str] | None,
    ) -> None:
        self._saved = metadata["leaves"]
        self._wanted = wanted
        self._guessed = guessed
        self._cast = set(metadata.get("cast", ()))
        self._per_worker = workers.types if workers else {}
        self._saved_per_worker = get_per_worker_paths(metadata) | set(metadata.get("residuals", ()))
        self._lists_per_worker = "per_worker" in metadata.get("inputs", {})
        # These are the fields of which each worker may hold only a slice.
        self._saved_slices = [path for x in saved_methods for path in x.field_paths(*x.sliced)]
        self._slices: dict[str, WorkerMethod] = {}
        for method in workers.methods if workers else ():
            fields = method.to_saved().field_paths(*method.description.sliced)
            self._slices |= dict.fromkeys(fields, method)

    def find_source(self, path: str, saved_path: str) -> LeafSource | None:
        """Returns how to restore ``path`` from ``saved_path``, or None if they are incompatible."""
        if (info := self._saved.get(saved_path)) is None:
            return None
        dtypes = {info["dtype"], str(self._wanted[path].dtype)}
        may_cast = self._guessed is None and saved_path.startswith("opt_state")
        may_cast = (may_cast and all("float" in x for x in dtypes)) or saved_path in self._cast
        if len(dtypes) > 1 and not may_cast:
            return None
        target, full_shape = self._get_target_layout(path)
        saved = infer_layout(
            tuple(info["shape"]), full_shape, is_below(saved_path, self._saved_slices)
        )
        # An extra leading dim is accepted only if it indexed workers. If the checkpoint does not
        # list its per-worker leaves, assume that they are the same as in the current state.
        had_worker_dim = saved_path in self._saved_per_worker or (
            not self._lists_per_worker and path in self._per_worker
        )
        if saved is not None and (had_worker_dim or not saved.workers):
            return LeafSource(saved_path, saved, target)
        if self._guessed is None:
            return None
        guess = guess_source(saved_path, info, self._wanted[path])
        return guess if guess and (path in self._guessed or not guess.is_redistributed) else None

    def get_shape(self, path: str) -> Shape:
        """Returns the logical shape of a leaf of the state."""
        return self._get_target_layout(path)[1]

    def is_saved_array(self, path: str) -> bool:
        """Checks whether a saved leaf holds more than a scalar for each worker."""
        return len(self._saved[path]["shape"]) > (path in self._saved_per_worker)

    def _get_target_layout(self, path: str) -> tuple[WorkerDistribution, Shape]:
        """Returns the layout and the logical shape of a leaf of the state."""
        shape = tuple(self._wanted[path].shape)
        if path not in self._per_worker:
            return WorkerDistribution(), shape
        for field, method in self._slices.items():
            if is_below(path, [field]) and (name := method.split_param_name(path)[1]):
                full_shape = method.param_shapes[name]
                layout = infer_layout(shape, full_shape, may_be_sliced=True)
                if layout and layout.workers:
                    return layout, full_shape
        return WorkerDistribution(shape[0]), shape[1:]


def infer_layout(shape: Shape, full_shape: Shape, may_be_sliced: bool) -> WorkerDistribution | None:
    """Returns the layout that stores the logical ``full_shape`` as ``shape``, or None."""
    if shape == full_shape:
        return WorkerDistribution()
    if len(shape) != len(full_shape) + 1:
        return None
    workers, local = shape[0], shape[1:]
    if local == full_shape:
        return WorkerDistribution(workers)
    for dim in range(len(local) if may_be_sliced else 0):
        if (*local[:dim], local[dim] * workers, *local[dim + 1 :]) == full_shape:
            return WorkerDistribution(workers, dim)
    return None


def guess_source(path: str, info: Json | None, like: Any) -> LeafSource | None:
    """Guesses from shapes alone how the saved leaf at ``path`` restores the leaf ``like``."""
    if info is None or info["dtype"] != str(like.dtype):
        return None
    old, new = tuple(info["shape"]), tuple(like.shape)
    if old == new:
        return LeafSource(path)
    if len(old) == len(new) and old[1:] == new[1:]:
        # A worker dim has one entry per shard.
        is_worker_dim = like.sharding.shard_shape(new)[0] == 1
        return (
            LeafSource(path, WorkerDistribution(old[0]), WorkerDistribution(new[0]))
            if is_worker_dim
            else None
        )
    if old[1:] == new:  # a single worker's leaf may lack the worker dim
        return LeafSource(path, saved=WorkerDistribution(old[0]))
    if old == new[1:]:
        return LeafSource(path, target=WorkerDistribution(new[0]))
    return None
