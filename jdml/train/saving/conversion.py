"""Converts the arrays of a checkpoint to another number of workers, or to another dtype.

A per-worker leaf has a leading dim with one entry for each worker. It is converted in one of three
ways:

- If each worker has a separate value, such as a model or a moment, every new worker gets the mean.
  This preserves the mean model and the mean update that is still to be sent. It also preserves the
  sum invariants of ADMM's duals, push-sum's weights and CHOCO's differences.
- If each worker holds a slice of one array, the slices are joined and split again.
- Error feedback residuals (unsent compression errors) are redistributed; see ``residuals``.
"""

import dataclasses
import math
from collections.abc import Collection, Mapping
from typing import Any

import jax
import jax.numpy as jnp
from jax.sharding import Mesh, NamedSharding, PartitionSpec, Sharding

from jdml.sharding.trees.divisibility import entry_to_axes
from jdml.train.saving import leaves, record
from jdml.train.saving.leaves import is_below
from jdml.train.saving.residuals import ResidualPolicy, redistribute
from jdml.train.saving.worker_layouts import LeafSource, guess_source
from jdml.train.step.consensus import average_copies, rounded_mean


class CheckpointMismatch(Exception):
    """A checkpoint that does not fit the state. The message completes "the checkpoint ..."."""


@dataclasses.dataclass(frozen=True)
class RestorePlan:
    """The leaves to read from a checkpoint, and the conversion of each.

    Attributes:
      saved: The shape and dtype of each saved leaf, by path.
      wanted: The leaves to produce, as ``{path: abstract leaf with a sharding}``.
      sources: The saved source of each wanted leaf that has one.
      residuals: The paths of the wanted leaves that are residuals.
      policy: The policy for restoring residuals.
      model_weight: The path of the saved per-worker weights for averaging the models, if any.
      params: The paths of the saved parameters.
      filled: The number with which to fill a leaf without a source; by default 0.
    """

    saved: record.Json
    wanted: Mapping[str, Any]
    sources: Mapping[str, LeafSource]
    residuals: Collection[str]
    policy: ResidualPolicy
    model_weight: str | None
    params: Collection[str]
    filled: Mapping[str, float]

    def leaves_to_read(self) -> dict[str, Any]:
        """Returns the abstract leaves to read, by their paths in the checkpoint."""
        requested: dict[str, Any] = {}
        for path, source in self.sources.items():
            x = self.wanted[path]
            if self._is_converted(path):
                info = self.saved[source.path]
                x = _make_abstract_leaf(info, _make_read_sharding(x, source, info["shape"]))
            requested.setdefault(source.path, x)
            if weight := self._get_weight_path(path):
                worker_sharding = x.sharding
                if isinstance(worker_sharding, NamedSharding):
                    spec = PartitionSpec(x.sharding.spec[0])
                    worker_sharding = NamedSharding(x.sharding.mesh, spec)
                requested[weight] = _make_abstract_leaf(self.saved[weight], worker_sharding)
        return requested

    def convert(self, read: Mapping[str, jax.Array]) -> dict[str, jax.Array]:
        """Returns the wanted leaves, given the arrays that were read for :meth:`leaves_to_read`."""
        # No two leaves may share a buffer, because the state is donated to the step. So only the
        # first leaf that needs a saved array may use it directly, and the others get copies.
        first_consumer = {
            source.path: path for path, source in reversed(list(self.sources.items()))
        }
        direct = {
            path: read[saved]
            for saved, path in first_consumer.items()
            if not self._is_converted(path)
        }
        others = sorted(self.wanted.keys() - direct.keys())  # the same program in every process
        if not others:
            return direct
        convert_others = jax.jit(
            lambda read: {path: self._convert_leaf(path, read) for path in others},
            out_shardings={path: self.wanted[path].sharding for path in others},
        )
        with jax.set_mesh(None):  # the arrays were read to a mesh with other axes
            return direct | jax.block_until_ready(convert_others(read))

    def is_cast(self, path: str) -> bool:
        """Returns whether a leaf was saved with another dtype."""
        return bool(self.saved[self.sources[path].path]["dtype"] != str(self.wanted[path].dtype))

    def _is_converted(self, path: str) -> bool:
        return self.sources[path].is_redistributed or self.is_cast(path)

    def _get_weight_path(self, path: str) -> str | None:
        """Returns the path of the workers' weights for averaging this leaf; None if unweighted."""
        source = self.sources[path]
        is_averaged = source.is_redistributed and source.saved.workers is not None
        return self.model_weight if is_averaged and source.path in self.params else None

    def _convert_leaf(self, path: str, read: Mapping[str, jax.Array]) -> jax.Array:
        """Computes one wanted leaf from the arrays that were read.

        In the layouts ``saved`` and ``target``, ``workers`` is the size of the worker dim (None
        without one), and ``sliced_dim`` is None unless the workers hold slices of one array.
        """
        like, source = self.wanted[path], self.sources.get(path)
        if source is None:
            return jnp.full(like.shape, self.filled.get(path, 0), like.dtype)
        x, saved, target = read[source.path], source.saved, source.target
        if not source.is_redistributed:
            return jnp.copy(x).astype(like.dtype)
        if path in self.residuals and saved.sliced_dim is None and target.sliced_dim is None:
            x = redistribute(x if saved.workers else x[None], target.workers or 1, self.policy)
            return x.reshape(like.shape).astype(like.dtype)
        # Combine the saved workers' values into one array, then distribute it to the new workers.
        if weight := self._get_weight_path(path):
            x = average_copies(x, read[weight])
        elif saved.workers:
            x = _average(x) if saved.sliced_dim is None else _join_slices(x, saved.sliced_dim)
        x = (
            jnp.broadcast_to(x, like.shape)
            if target.sliced_dim is None
            else _split_into_slices(x, target.sliced_dim, len(like))
        )
        return x if x.dtype == like.dtype else x.astype(like.dtype)


def is_branch_metric(path: str) -> bool:
    """Returns whether a leaf is a ``branch.*`` metric, which only some worker counts have."""
    return "/metrics/branch." in path


def describe_mismatch(
    saved: record.Json,
    wanted: Mapping[str, Any],
    residuals: Collection[str],
    optimizers: Collection[str],
) -> str:
    """Returns the message of a ``CheckpointMismatch``, given the leaves without a counterpart."""
    differences = record.format_list(record.leaf_differences(saved, leaves.get_leaf_infos(wanted)))
    guesses = [guess_source(path, saved.get(path), leaf) for path, leaf in wanted.items()]
    # The distinct (saved, wanted) worker counts, with None for leaves that have no source.
    counts = {x and (x.saved.workers or 1, x.target.workers or 1) for x in guesses}
    # Every difference is the same change of the number of workers.
    if saved.keys() == wanted.keys() and len(counts) == 1 and (change := counts.pop()):
        return (
            f"was saved by {change[0]} workers, but this run has {change[1]}. Of the state of "
            "single workers, only the residuals of error feedback can be converted in this tree, "
            f"not:{differences}\nResume with {change[0]} workers, or restore "
            "init_state.abstract(params), which converts all of it."
        )
    if all(path in residuals or "/residual/" in path for path in {*saved, *wanted}):
        return (
            f"belongs to another model or codec:{differences}\nIf only the codec has changed, pass "
            'residual="reset", which discards the error that was not sent.'
        )
    saved_shapes = {path: tuple(info["shape"]) for path, info in saved.items()}
    if saved_shapes == {path: tuple(leaf.shape) for path, leaf in wanted.items()}:
        return (
            f"has other dtypes:{differences}\nCreate the state with the saved dtypes, and cast it "
            "after restoring."
        )
    if all(is_below(path, optimizers) for path in {*saved, *wanted}):
        return (
            f"belongs to another optimizer:{differences}\nResume with the optimizer that was "
            "saved, or read only the weights with jdml.load."
        )
    return (
        f"belongs to another model:{differences}\nResume with the model that was saved, or start a "
        "new run in another folder."
    )


def _average(x: jax.Array) -> jax.Array:
    """Averages over the workers. A scalar that they share, such as a setting, is not rounded."""
    if x.ndim == 1 and jnp.issubdtype(x.dtype, jnp.signedinteger):
        return rounded_mean(x)  # A metric's count must match its averaged total.
    return average_copies(x, keeps_equal_values=x.ndim == 1)


def _join_slices(slices: jax.Array, dim: int) -> jax.Array:
    """Returns the full array, of which worker k of K holds indices k, k + K, … along ``dim``."""
    x = jnp.moveaxis(slices, 0, dim + 1)
    return x.reshape(*x.shape[:dim], -1, *x.shape[dim + 2 :])


def _split_into_slices(x: jax.Array, dim: int, num_workers: int) -> jax.Array:
    """Splits an array into interleaved per-worker slices; the inverse of :func:`_join_slices`."""
    interleaved = x.reshape(*x.shape[:dim], -1, num_workers, *x.shape[dim + 1 :])
    return jnp.moveaxis(interleaved, dim + 1, 0)


def _make_abstract_leaf(leaf_info: record.Json, sharding: Sharding) -> jax.ShapeDtypeStruct:
    return leaves.to_abstract({"": leaf_info})[""].update(sharding=sharding)


def _make_read_sharding(like: Any, source: LeafSource, shape: list[int]) -> Sharding:
    """Returns the sharding with which to read a saved leaf that will be converted to ``like``.

    The saved worker count need not be divisible by the current one. Each worker axis is therefore
    factored into two axes, which preserves the device order, and the worker dim is sharded over the
    largest factor that divides it. The other dims are sharded like ``like``. The leaf is always
    read into device memory, where it is converted.
    """
    sharding: Sharding = like.sharding
    if not isinstance(sharding, NamedSharding):
        assert sharding.is_fully_replicated, sharding
        return sharding
    mesh = sharding.mesh
    other_specs = [*sharding.spec, *[None] * (len(like.shape) - len(sharding.spec))]
    workers = entry_to_axes(other_specs.pop(0)) if source.target.workers else ()
    dim = source.saved.sliced_dim
    if dim is not None:  # a slice may be too short for the mesh's other axes
        fits = (
            shape[dim + 1] % math.prod(mesh.shape[a] for a in entry_to_axes(other_specs[dim])) == 0
        )
        other_specs[dim] = other_specs[dim] if fits else None
    # For example, with 6 saved workers an axis of size 4 becomes 2 (sharded) × 2 (replicated).
    sizes, sharded_axes, remaining = {}, [], source.saved.workers or 1
    for axis, size in mesh.shape.items():
        if axis not in workers:
            sizes[axis] = size
            continue
        factor = math.gcd(remaining, size)
        remaining //= factor
        sizes |= {f"{axis}:divided": factor, f"{axis}:whole": size // factor}
        sharded_axes.append(f"{axis}:divided")
    types = (jax.sharding.AxisType.Auto,) * len(sizes)
    split_mesh = Mesh(mesh.devices.reshape(list(sizes.values())), list(sizes), axis_types=types)
    spec = (tuple(sharded_axes) or None, *other_specs) if source.saved.workers else other_specs
    return NamedSharding(split_mesh, PartitionSpec(*spec))
