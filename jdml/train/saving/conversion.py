"""Converts the arrays of a checkpoint to another number of workers, or to another dtype.

Of a leaf that each worker has for itself, such as a model or a moment, every worker gets the mean.
This keeps the mean model, and within a round the mean change that is still to be sent. It also
keeps what the methods' states must sum to: the duals of ADMM, the weights of push-sum and the
differences of CHOCO. Slices are joined and cut anew, and residuals are redistributed.
"""

import dataclasses
import math
from collections.abc import Collection, Mapping
from typing import Any

import jax
import jax.numpy as jnp
from jax.sharding import Mesh, NamedSharding, PartitionSpec, Sharding

from jdml.sharding.divisibility import entry_to_axes
from jdml.sharding.paths import drop_paths
from jdml.train.saving import leaves, record
from jdml.train.saving.residuals import ResidualPolicy, redistribute
from jdml.train.saving.worker_layouts import LeafSource, guess_source
from jdml.train.step.consensus import mean_over_dim_0


class CheckpointMismatch(Exception):
    """The checkpoint cannot fill the state; the message is a predicate for its name."""


@dataclasses.dataclass(frozen=True)
class RestorePlan:
    """What is read from a checkpoint, and what becomes of it.

    Attributes:
      saved: The checkpoint's leaves, as in its record.
      wanted: The leaves to make, ``{path: abstract leaf with a sharding}``.
      sources: Their sources; a leaf without one is set to zeros.
      residuals: The paths of those that are residuals.
      policy: How residuals are restored.
      model_weight: The saved leaf with each worker's weight in the mean of the models, if any.
    """

    saved: record.Json
    wanted: Mapping[str, Any]
    sources: Mapping[str, LeafSource]
    residuals: Collection[str]
    policy: ResidualPolicy
    model_weight: str | None = None

    def leaves_to_read(self) -> dict[str, Any]:
        """The abstract leaves to read, by their paths in the checkpoint."""
        asked: dict[str, Any] = {}
        for path, source in self.sources.items():
            x = self.wanted[path]
            if self._is_converted(path):
                kind = self.saved[source.path]
                x = _make_abstract_leaf(kind, _make_read_sharding(x, source, kind["shape"]))
            asked.setdefault(source.path, x)
            if weight := self._get_weight_path(path):
                of_workers = NamedSharding(x.sharding.mesh, PartitionSpec(x.sharding.spec[0]))
                asked[weight] = _make_abstract_leaf(self.saved[weight], of_workers)
        return asked

    def convert(self, read: Mapping[str, jax.Array]) -> dict[str, jax.Array]:
        """The wanted leaves, from the arrays that were read for :meth:`asked`."""
        # No two leaves may share a buffer, because the state is donated to the step.
        first = {source.path: path for path, source in reversed(list(self.sources.items()))}
        direct = {
            path: read[saved] for saved, path in first.items() if not self._is_converted(path)
        }
        others = sorted(self.wanted.keys() - direct.keys())  # the same program in every process
        if not others:
            return direct
        make = jax.jit(
            lambda read: {path: self._convert_leaf(path, read) for path in others},
            out_shardings={path: self.wanted[path].sharding for path in others},
        )
        with jax.set_mesh(None):  # the arrays were read to a mesh with other axes
            return direct | jax.block_until_ready(make(read))

    def is_cast(self, path: str) -> bool:
        """Whether a leaf was saved with another dtype."""
        return bool(self.saved[self.sources[path].path]["dtype"] != str(self.wanted[path].dtype))

    def _is_converted(self, path: str) -> bool:
        return self.sources[path].is_redistributed or self.is_cast(path)

    def _get_weight_path(self, path: str) -> str | None:
        source = self.sources[path]
        is_averaged = source.is_redistributed and source.saved.workers is not None
        return self.model_weight if is_averaged and source.path.startswith("params") else None

    def _convert_leaf(self, path: str, read: Mapping[str, jax.Array]) -> jax.Array:
        like, source = self.wanted[path], self.sources.get(path)
        if source is None:
            return jnp.zeros(like.shape, like.dtype)
        x, saved, given = read[source.path], source.saved, source.target
        if not source.is_redistributed:
            return jnp.copy(x).astype(like.dtype)
        if path in self.residuals and saved.sliced_dim is None and given.sliced_dim is None:
            x = redistribute(x if saved.workers else x[None], given.workers or 1, self.policy)
            return x.reshape(like.shape).astype(like.dtype)
        if weight := self._get_weight_path(path):
            x = _apply_worker_weights(x, read[weight])
        if saved.workers:
            x = (
                mean_over_dim_0(x)
                if saved.sliced_dim is None
                else _join_slices(x, saved.sliced_dim)
            )
        x = (
            jnp.broadcast_to(x, like.shape)
            if given.sliced_dim is None
            else _split_into_slices(x, given.sliced_dim, len(like))
        )
        return x if x.dtype == like.dtype else x.astype(like.dtype)


def plan_tree_restore(
    metadata: record.Json,
    wanted: Mapping[str, Any],
    residuals: Collection[str],
    policy: ResidualPolicy,
    per_worker: Collection[str] = (),
) -> RestorePlan:
    """The conversion for a tree without a step; its residuals and ``per_worker`` may be redivided.

    Raises:
      CheckpointMismatch: other leaves differ.
    """
    saved, reset = metadata["leaves"], find_reset_leaves(metadata, residuals, policy)
    sources = {
        path: source
        for path in drop_paths(wanted, reset)
        if (source := guess_source(path, saved, wanted))
        and (not source.is_redistributed or path in residuals or path in per_worker)
    }
    left_out = {*sources, *reset}
    check_no_mismatch(drop_paths(saved, left_out), drop_paths(wanted, left_out), residuals)
    return RestorePlan(saved, wanted, sources, residuals, policy)


def find_reset_leaves(
    metadata: record.Json, residuals: Collection[str], policy: ResidualPolicy
) -> set[str]:
    """The residuals of the checkpoint and of the state, if the policy says to read none."""
    return {*metadata.get("residuals", ()), *residuals} if policy == "reset" else set()


def is_branch_metric(path: str) -> bool:
    """Whether a leaf is a ``branch.`` metric, which exists only for some numbers of workers."""
    return "/metrics/branch." in path


def check_no_mismatch(
    saved: record.Json, wanted: Mapping[str, Any], residuals: Collection[str]
) -> None:
    """Raises ``CheckpointMismatch`` for the leaves that are left over, unless they are logs."""
    logs = set(filter(is_branch_metric, saved.keys() ^ wanted.keys()))
    saved, wanted = drop_paths(saved, logs), drop_paths(wanted, logs)
    if not (differences := record.leaf_differences(saved, leaves.get_leaf_infos(wanted))):
        return
    guesses = [guess_source(path, saved, wanted) for path in wanted]
    counts = {x and (x.saved.workers or 1, x.target.workers or 1) for x in guesses}
    # Every difference is the same change of the number of workers.
    if saved.keys() == wanted.keys() and len(counts) == 1 and (both := counts.pop()):
        raise CheckpointMismatch(
            f"was saved by {both[0]} workers, but this run has {both[1]}. Of the state of single "
            "workers, only the residuals of error feedback can be converted in this tree, "
            f"not:{record.format_list(differences)}\nResume with {both[0]} workers, or restore "
            "init_state.abstract(params), which converts all of it."
        )
    if all(path in residuals or "/residual/" in path for path in {*saved, *wanted}):
        raise CheckpointMismatch(
            f"belongs to another model or codec:{record.format_list(differences)}\nIf only the codec "
            'has changed, pass residual="reset", which discards the error that was not sent.'
        )
    raise CheckpointMismatch(
        f"belongs to another model:{record.format_list(differences)}\nResume with the model that was "
        "saved, or start a new run in another folder."
    )


def _apply_worker_weights(x: jax.Array, weight: jax.Array) -> jax.Array:
    """The workers' values, scaled so that their plain mean is the weighted one."""
    if not jnp.issubdtype(x.dtype, jnp.floating):
        return x
    wide = jnp.promote_types(x.dtype, jnp.float32)
    return x.astype(wide) * (weight / weight.mean()).astype(wide).reshape(-1, *[1] * (x.ndim - 1))


def _join_slices(slices: jax.Array, dim: int) -> jax.Array:
    """The whole array, of which worker k of K has the indices k, k + K, … along ``dim``."""
    x = jnp.moveaxis(slices, 0, dim + 1)
    return x.reshape(*x.shape[:dim], -1, *x.shape[dim + 2 :])


def _split_into_slices(x: jax.Array, dim: int, num_workers: int) -> jax.Array:
    """The inverse of :func:`_joined`."""
    apart = x.reshape(*x.shape[:dim], -1, num_workers, *x.shape[dim + 1 :])
    return jnp.moveaxis(apart, dim + 1, 0)


def _make_abstract_leaf(leaf_info: record.Json, sharding: Sharding) -> jax.ShapeDtypeStruct:
    return leaves.to_abstract({"": leaf_info})[""].update(sharding=sharding)


def _make_read_sharding(like: Any, source: LeafSource, shape: list[int]) -> Sharding:
    """A sharding for reading a leaf of this shape, which is then converted to the leaf ``like``.

    Its worker dim is sharded over as many devices of the worker axes as divide it, and the other
    dims as requested. For this the worker axes are split in two, which keeps the order of the
    devices. The leaf is always read to the devices' memory, because it is converted there.
    """
    sharding: Sharding = like.sharding
    if not isinstance(sharding, NamedSharding):
        assert sharding.is_fully_replicated, sharding
        return sharding
    mesh = sharding.mesh
    others = [*sharding.spec, *[None] * (len(like.shape) - len(sharding.spec))]
    workers = entry_to_axes(others.pop(0)) if source.target.workers else ()
    if (
        cut := source.saved.sliced_dim
    ) is not None:  # a slice may be too short for the mesh's other axes
        fits = shape[cut + 1] % math.prod(mesh.shape[a] for a in entry_to_axes(others[cut])) == 0
        others[cut] = others[cut] if fits else None
    sizes, divided, left = {}, [], source.saved.workers or 1
    for axis, size in mesh.shape.items():
        if axis not in workers:
            sizes[axis] = size
            continue
        part = math.gcd(left, size)
        left //= part
        sizes |= {f"{axis}:divided": part, f"{axis}:whole": size // part}
        divided.append(f"{axis}:divided")
    types = (jax.sharding.AxisType.Auto,) * len(sizes)
    split = Mesh(mesh.devices.reshape(list(sizes.values())), list(sizes), axis_types=types)
    spec = (tuple(divided) or None, *others) if source.saved.workers else others
    return NamedSharding(split, PartitionSpec(*spec))
