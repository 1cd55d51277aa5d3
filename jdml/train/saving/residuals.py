r"""Restores the leaves that each worker has for itself on another number of workers.

A residual is the compression error that a worker has not sent yet. It is a leaf in a NamedTuple's
field ``residual``, with one value per worker. If K workers saved it and K' workers restore it,
worker j gets the sum

.. math:: e'_j = \sum_{k \bmod K' = j} e_k

The total over all workers is therefore unchanged for any K and K'. If K' > K, the additional
workers start with zeros. A single worker sends nothing and has no residual, so its leaf may lack
the worker dim.

Of any other leaf that the caller names as one per worker, such as a model or a moment, every worker
gets the mean. This keeps the mean model, and within a round the mean change that is still to be
sent. It also keeps what the methods' states must sum to: the duals of ADMM, the weights of push-sum
and the differences of CHOCO. If the method has changed, a leaf may gain or lose its worker dim.
"""

import math
from collections.abc import Collection, Mapping
from typing import Any, Literal, NamedTuple

import jax
import jax.numpy as jnp
from jax.sharding import Mesh, NamedSharding, PartitionSpec, Sharding

from jdml._typing import PyTree
from jdml.sharding.fit import axes_of
from jdml.sharding.paths import drop_paths, path_str
from jdml.train.saving import leaves, record
from jdml.train.step.consensus import mean_over_dim_0

ResidualPolicy = Literal["sum", "mean", "reset"]
"""How the residuals of a checkpoint are restored; see ``Checkpointer.restore``."""

_FIELD = jax.tree_util.GetAttrKey("residual")


class WorkerCounts(NamedTuple):
    """The number of workers that saved a leaf, and the number that restores it."""

    saved: int
    given: int


def residual_paths(tree: PyTree) -> frozenset[str]:
    """Paths of the leaves that are residuals.

    A field ``residual`` may hold the whole state of a reducer. In that case only the inner field
    ``residual`` is one.
    """
    fields: dict[str, str] = {}
    for path, _ in jax.tree_util.tree_leaves_with_path(tree):
        if ends := [i for i, entry in enumerate(path) if entry == _FIELD]:
            fields[path_str(path)] = path_str(path[: ends[-1] + 1]) + "/"
    found = set(fields.values())
    outer = {f for f in found if any(g != f and g.startswith(f) for g in found)}
    return frozenset(path for path, field in fields.items() if field not in outer)


def is_logged_branch(path: str) -> bool:
    """Whether a leaf is a ``branch.`` metric, which exists only for some numbers of workers."""
    return "/metrics/branch." in path


class WorkerConversion:
    """Compares a checkpoint's record with the requested leaves, and converts what was saved.

    Args:
      about: The record.
      wanted: The requested leaves, ``{path: abstract leaf with a sharding}``.
      of_residuals: Paths of the requested leaves that are residuals, from :func:`residual_paths`.
      policy: How residuals are restored.
      per_worker: Paths of the requested leaves that have a worker dim and may be averaged.
      regrouped: The result of :func:`regrouped`; these leaves are averaged too.

    Attributes:
      asked: Abstract leaves with shardings, to be read from the checkpoint.
      moved: Residuals to convert to another number of workers, which is the same for all.
      averaged: Other leaves of another number of workers, of which each worker gets the mean.
      fresh: Leaves that are set to zeros.
      refusal: Why the checkpoint cannot be restored, as a predicate for its name; or ``None``.
    """

    def __init__(
        self,
        about: record.Json,
        wanted: Mapping[str, Any],
        of_residuals: frozenset[str],
        policy: ResidualPolicy,
        per_worker: frozenset[str] = frozenset(),
        regrouped: Mapping[str, WorkerCounts] | None = None,
    ) -> None:
        saved, asked = about["leaves"], dict(wanted)
        if policy == "reset":
            saved = drop_paths(saved, {*about.get("residuals", ()), *of_residuals})
            asked = drop_paths(asked, of_residuals)
        differing = {p: c for p in asked if p in saved and (c := _counts(saved[p], asked[p]))}
        self.moved = {path: number for path, number in differing.items() if path in of_residuals}
        if len(set(self.moved.values())) > 1:
            self.moved = {}  # the checkpoint is of another model
        self.averaged = other_workers(saved, asked, per_worker - of_residuals)
        self.averaged |= regrouped or {}
        if self.averaged:
            logged = set(filter(is_logged_branch, saved.keys() ^ asked.keys()))
            saved, asked = drop_paths(saved, logged), drop_paths(asked, logged)
        converted = self.moved | self.averaged
        refusal = _refusal(saved, asked, differing, converted)
        self.refusal = refusal and (_of_slices(saved, asked, per_worker) or refusal)
        for path, number in converted.items():
            x, shape = wanted[path], tuple(saved[path]["shape"])
            sharding = _reading(x.sharding, shape, len(x.shape), number.saved)
            asked[path] = jax.ShapeDtypeStruct(shape, x.dtype, sharding=sharding)
        self.asked, self.fresh, self._policy = asked, wanted.keys() - asked.keys(), policy

    def convert(self, arrays: Mapping[str, Any], wanted: Mapping[str, Any]) -> dict[str, jax.Array]:
        """The leaves that are not read directly: converted to the number of workers, or zeros."""
        read = {*self.moved, *self.averaged}
        ours = sorted(read | self.fresh)  # the same order, and program, in every process
        if not ours:
            return {}

        def leaf(path: str, saved: Mapping[str, jax.Array]) -> jax.Array:
            shape = wanted[path].shape
            if path in self.moved:
                return redistribute(saved[path], shape, self.moved[path], self._policy)
            if path in self.averaged:
                x = saved[path]
                return jnp.broadcast_to(x if x.ndim < len(shape) else mean_over_dim_0(x), shape)
            return jnp.zeros(shape, wanted[path].dtype)

        make = jax.jit(
            lambda saved: {path: leaf(path, saved) for path in ours},
            out_shardings={path: wanted[path].sharding for path in ours},
        )
        return jax.block_until_ready(make({path: arrays[path] for path in read}))


def other_workers(
    saved: record.Json, wanted: Mapping[str, Any], per_worker: frozenset[str]
) -> dict[str, WorkerCounts]:
    """Those of the leaves ``per_worker`` that differ from the saved ones only in the worker dim."""
    return {
        path: counts
        for path in per_worker & saved.keys() & wanted.keys()
        if len(saved[path]["shape"]) == len(wanted[path].shape)
        and (counts := _counts(saved[path], wanted[path]))
    }


def regrouped(
    saved: record.Json,
    wanted: Mapping[str, Any],
    saved_per_worker: Collection[str],
    per_worker: Collection[str],
) -> dict[str, WorkerCounts]:
    """The leaves that have a worker dim only in the checkpoint, or only in the wanted state."""
    found = {}
    for path in saved.keys() & wanted.keys():
        more_dims = len(wanted[path].shape) - len(saved[path]["shape"])
        gains = more_dims == 1 and path in per_worker
        loses = more_dims == -1 and path in saved_per_worker and path not in per_worker
        if (gains or loses) and (counts := _counts(saved[path], wanted[path])):
            found[path] = counts
    return found


def redistribute(
    residual: jax.Array, shape: tuple[int, ...], number: WorkerCounts, policy: ResidualPolicy
) -> jax.Array:
    """Converts one leaf from ``[K, ...]`` to ``[K', ...]``; sums are at least in float32."""
    rest = shape if len(shape) < residual.ndim else shape[1:]
    wide = jnp.promote_types(residual.dtype, jnp.float32)
    rows = residual.astype(wide).reshape(number.saved, *rest)
    missing = -number.saved % number.given
    rows = jnp.concatenate([rows, jnp.zeros((missing, *rest), rows.dtype)])
    shared = rows.reshape(-1, number.given, *rest).sum(axis=0)
    if policy == "mean":
        shared = shared * (number.given / number.saved)
    return shared.astype(residual.dtype).reshape(shape)


def _refusal(
    saved: record.Json,
    asked: Mapping[str, Any],
    differing: Mapping[str, WorkerCounts],
    moved: Mapping[str, WorkerCounts],
) -> str | None:
    differences = record.leaf_differences(
        drop_paths(saved, moved), leaves.kinds(drop_paths(asked, moved))
    )
    if not differences:
        return None
    # Every remaining difference is the same change of the number of workers.
    if len(differences) == len(differing) - len(moved) and len(set(differing.values())) == 1:
        number = next(iter(differing.values()))
        return (
            f"was saved by {number.saved} workers, but this run has {number.given}. Of the state "
            "of single workers, only the residuals of error feedback can be converted to another "
            f"number of workers, not:{record.listed(differences)}\nResume with {number.saved} "
            "workers. Or compute the mean of the workers' models there (step.consensus(state)), "
            "and start a new run from it. If you have changed the method, give it a new folder."
        )
    return (
        f"belongs to another model:{record.listed(differences)}\nResume with the model that was "
        "saved, or start a new run in another folder."
    )


def _of_slices(
    saved: record.Json, asked: Mapping[str, Any], per_worker: frozenset[str]
) -> str | None:
    """An error message if another number of workers has sharded the optimizer's state."""
    for path in sorted(saved.keys() & asked.keys()):
        old, new = tuple(saved[path]["shape"]), tuple(asked[path].shape)
        rank = len(new) - (path in per_worker)  # a leaf that the workers do not divide stays whole
        is_recut = old != new and math.prod(old) == math.prod(new) and len(old) == rank + 1
        if is_recut and path.startswith("opt_state/"):
            return (
                f"was saved by {old[0]} workers, each with its own slice of the optimizer's state, "
                f"as a parameter server has. Resume with {old[0]} workers (--mesh.data {old[0]}), "
                "or start a new run in another folder."
            )
    return None


def _counts(saved: Any, wanted: Any) -> WorkerCounts | None:
    """The numbers of workers, if only they differ between the two leaves; otherwise ``None``."""
    old, new = tuple(saved["shape"]), tuple(wanted.shape)
    if old == new or saved["dtype"] != str(wanted.dtype):
        return None
    if len(old) == len(new) and old[1:] == new[1:]:
        one_each = wanted.sharding.shard_shape(new)[0] == 1  # otherwise dim 0 is no worker dim
        return WorkerCounts(old[0], new[0]) if one_each else None
    if old[1:] == new:  # a single worker's leaf may lack the worker dim
        return WorkerCounts(old[0], 1)
    if old == new[1:]:
        return WorkerCounts(1, new[0])
    return None


def _reading(sharding: Sharding, shape: tuple[int, ...], ndim: int, num_saved: int) -> Sharding:
    """A sharding for reading a leaf whose dim 0 has the size of the former number of workers.

    Dim 0 is sharded over as many devices of the worker axes as divide it, and the other dims as
    requested. For this the worker axes are split in two, which keeps the order of the devices. The
    leaf is always read to the devices' memory, because it is summed there.
    """
    if not isinstance(sharding, NamedSharding):
        assert sharding.is_fully_replicated, sharding
        return sharding
    mesh = sharding.mesh
    entries = (*sharding.spec, *[None] * (ndim - len(sharding.spec)))
    workers = () if ndim < len(shape) else axes_of(entries[0])
    others = entries if ndim < len(shape) else entries[1:]
    sizes, divided, left = {}, [], num_saved
    for axis, size in mesh.shape.items():
        if axis not in workers:
            sizes[axis] = size
            continue
        part = math.gcd(left, size)
        left //= part
        sizes |= {f"{axis}:divided": part, f"{axis}:whole": size // part}
        divided.append(f"{axis}:divided")
    types = (jax.sharding.AxisType.Auto,) * len(sizes)
    cut = Mesh(mesh.devices.reshape(list(sizes.values())), list(sizes), axis_types=types)
    spec = others if len(shape) < ndim else (tuple(divided) or None, *others)
    return NamedSharding(cut, PartitionSpec(*spec))
