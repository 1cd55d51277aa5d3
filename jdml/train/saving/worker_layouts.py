"""How a leaf is divided among the workers, in a checkpoint and in the state that reads it.

All workers share a leaf, or each has its own value, or each has a slice, as in a parameter server.
A saved leaf can fill one of the state if both stand for whole arrays of the same shape.
"""

from collections.abc import Collection, Mapping
from typing import Any, NamedTuple

from jdml.sharding.paths import leaves_with_paths
from jdml.train.saving.inputs import PreparedStep, get_per_worker_paths
from jdml.train.saving.record import Json

Shape = tuple[int, ...]


class WorkerLayout(NamedTuple):
    """The division of one leaf.

    Attributes:
      workers: The size of its worker dim; None if it has none.
      cut: If the workers have slices, the dim of the whole array along which these are interleaved.
    """

    workers: int | None = None
    sliced_dim: int | None = None


class LeafSource(NamedTuple):
    """The saved leaf that fills a leaf of the state.

    Attributes:
      path: Its path in the checkpoint.
      saved, given: Its division there, and in the state.
      merges: Whether each worker gets the mean even if the two divisions are equal.
    """

    path: str
    saved: WorkerLayout = WorkerLayout()
    target: WorkerLayout = WorkerLayout()
    force_mean: bool = False

    @property
    def is_redistributed(self) -> bool:
        """Whether the workers get other arrays than they have saved."""
        return self.saved != self.target or (self.force_mean and self.saved.workers is not None)


class LeafMatcher:
    """Compares the leaves of a whole training state with those of a checkpoint.

    Args:
      about: The checkpoint's record.
      step: The step that trains the state.
      saved_slices, slices: The paths below which the workers may have slices, then and now.
    """

    def __init__(
        self,
        metadata: Json,
        step: PreparedStep,
        saved_slices: Collection[str],
        slices: Collection[str],
    ) -> None:
        self._saved, self._wanted = metadata["leaves"], dict(leaves_with_paths(step.abstract_state))
        self._per_worker = {path for path, flag in leaves_with_paths(step.per_worker) if flag}
        self._saved_per_worker = get_per_worker_paths(metadata) | set(metadata.get("residuals", ()))
        self._lists_per_worker = "per_worker" in metadata.get("inputs", {})
        self._saved_slices, self._slices = saved_slices, slices

    def find_source(self, path: str, saved_path: str) -> LeafSource | None:
        """How this saved leaf fills this leaf of the state; None if it cannot."""
        if (kind := self._saved.get(saved_path)) is None:
            return None
        dtypes = {kind["dtype"], str(self._wanted[path].dtype)}
        may_cast = saved_path.startswith("opt_state") and all("float" in name for name in dtypes)
        given, whole = self._get_target_layout(path)
        saved = _infer_layout(tuple(kind["shape"]), whole, is_below(saved_path, self._saved_slices))
        if saved is None or (len(dtypes) > 1 and not may_cast):
            return None
        had_worker_dim = saved_path in self._saved_per_worker or (
            not self._lists_per_worker and path in self._per_worker
        )
        return LeafSource(saved_path, saved, given) if had_worker_dim or not saved.workers else None

    def split_param_path(self, path: str) -> tuple[str, str | None]:
        """A path in two parts, of which the second is the longest path of a parameter, if any."""
        names = path.split("/")
        for i in range(1, len(names) + 1):
            if (parameter := "/".join(["params", *names[i:]])) in self._wanted:
                return "/".join(names[:i]), parameter
        return path, None

    def _get_target_layout(self, path: str) -> tuple[WorkerLayout, Shape]:
        """The division of a leaf of the state, and the shape of the array for which it stands."""
        shape = tuple(self._wanted[path].shape)
        if path not in self._per_worker:
            return WorkerLayout(), shape
        if is_below(path, self._slices) and (parameter := self.split_param_path(path)[1]):
            whole = self._get_target_layout(parameter)[1]
            if division := _infer_layout(shape, whole, may_be_sliced=True):
                return division, whole
        return WorkerLayout(shape[0]), shape[1:]


def _infer_layout(shape: Shape, full_shape: Shape, may_be_sliced: bool) -> WorkerLayout | None:
    """The division with which a leaf of this shape stands for an array of the shape ``whole``."""
    if shape == full_shape:
        return WorkerLayout()
    if len(shape) != len(full_shape) + 1:
        return None
    workers, own = shape[0], shape[1:]
    if own == full_shape:
        return WorkerLayout(workers)
    for dim in range(len(own) if may_be_sliced else 0):
        if (*own[:dim], own[dim] * workers, *own[dim + 1 :]) == full_shape:
            return WorkerLayout(workers, dim)
    return None


def guess_source(path: str, saved: Json, wanted: Mapping[str, Any]) -> LeafSource | None:
    """The source of a leaf in a tree that has no step to say which dims are worker dims."""
    if path not in saved or saved[path]["dtype"] != str(wanted[path].dtype):
        return None
    old, new = tuple(saved[path]["shape"]), tuple(wanted[path].shape)
    if old == new:
        return LeafSource(path)
    if len(old) == len(new) and old[1:] == new[1:]:
        one_each = wanted[path].sharding.shard_shape(new)[0] == 1  # or dim 0 is no worker dim
        return LeafSource(path, WorkerLayout(old[0]), WorkerLayout(new[0])) if one_each else None
    if old[1:] == new:  # a single worker's leaf may lack the worker dim
        return LeafSource(path, saved=WorkerLayout(old[0]))
    if old == new[1:]:
        return LeafSource(path, target=WorkerLayout(new[0]))
    return None


def is_below(path: str, prefixes: Collection[str]) -> bool:
    """Whether a path is one of ``tops``, or lies below one."""
    return f"{path}/".startswith(tuple(f"{top}/" for top in prefixes))
