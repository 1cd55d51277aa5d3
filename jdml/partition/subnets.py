"""Random partition of a network into subnets: narrower networks of the same depth.

In every hidden layer, the units of the *backbone* are on all workers, and each other unit is
assigned to one random worker. A worker's subnet has the connections between its own units.
Connections between units of different workers are not trained until the next assignment.

Pipeline and tensor parallelism exchange activations between workers at every step. Subnets exchange
none, but the network is trained without the connections that were dropped.

References: Yuan et al., "Distributed Learning of Deep Neural Networks using Independent Subnet
Training", 2022 (arXiv:1910.02120; it has no backbone). Sun et al., "Slim-DP", 2018, also combines a
common part with a random part, of the parameters that are exchanged.
"""

import math
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jdml._checks import check_number
from jdml._typing import PyTree
from jdml.sharding.paths import leaves_with_paths

DimNames = tuple[str | None, ...]


class Subnets(NamedTuple):
    """The hidden units that each worker trains.

    Attributes:
      units: By layer, int32 ``[workers, kept]``: the indices of the backbone's units, followed by
        the units that only this worker has.
      scales: By layer, f32 ``[kept]``, factors for the outputs of the hidden units: 1 for units of
        the backbone, and the number of workers for all others. With these factors, the input sum of
        the next layer has the same expectation as in the whole network.
    """

    units: dict[str, jax.Array]
    scales: dict[str, jax.Array]


def num_kept(size: int, num_workers: int, backbone: float) -> tuple[int, int]:
    """Returns a worker's numbers of ``(backbone, exclusive)`` units in a layer of this size.

    The backbone has ``backbone * size`` units, plus the remainder that does not divide evenly over
    the workers.
    """
    exclusive = math.floor((1 - backbone) * size / num_workers + 1e-9)
    return size - exclusive * num_workers, exclusive


def draw_subnets(
    key: jax.Array, sizes: Mapping[str, int], num_workers: int, backbone: float = 0.0
) -> Subnets:
    """Assigns the units of every hidden layer to workers at random.

    Equal keys give equal subnets on every process. The backbone always consists of the first units
    of a layer.

    Args:
      key: Typed key.
      sizes: Number of units of each hidden layer, by the layer's name.
      num_workers: K; with 1 the only subnet is the whole network.
      backbone: Fraction of each layer's units that all workers have, 0 to 1.

    Raises:
      ValueError: ``backbone`` is outside [0, 1], ``num_workers`` is less than 1, or a layer has too
        few units to give every worker one of its own.
    """
    check_number("draw_subnets", "backbone", backbone, most=1)
    check_number("draw_subnets", "num_workers", num_workers, least=1)
    units, scales = {}, {}
    for layer_index, (name, size) in enumerate(sorted(sizes.items())):
        shared, exclusive = num_kept(size, num_workers, backbone)
        if exclusive == 0 and backbone < 1 and num_workers > 1:
            raise ValueError(
                f"draw_subnets: layer {name!r} has {size} units, of which {backbone:.0%} are "
                f"shared, which leaves less than one for each of {num_workers} workers. Use fewer "
                "workers, a wider layer, or backbone=1."
            )
        shuffled = shared + jax.random.permutation(
            jax.random.fold_in(key, layer_index), size - shared
        )
        common = jnp.broadcast_to(jnp.arange(shared), (num_workers, shared))
        columns = [common, shuffled.reshape(num_workers, exclusive)]
        units[name] = jnp.concatenate(columns, axis=1).astype(jnp.int32)
        scales[name] = jnp.asarray(
            np.repeat(np.array([1, num_workers], np.float32), [shared, exclusive])
        )
    return Subnets(units, scales)


def extract_subnet(params: PyTree, names: PyTree, units: Mapping[str, jax.Array]) -> PyTree:
    """Extracts one worker's parameters: the entries that connect its units.

    Args:
      params: The parameters of the whole network.
      names: For each leaf a tuple with the hidden layer that each dim belongs to. A dim with None,
        or with a name that is not a hidden layer's, is not sliced.
      units: By layer, int32 ``[kept]``: one row of :class:`Subnets`' units.

    Raises:
      ValueError: a leaf has another number of dims than names, or no dim belongs to one of the
        hidden layers.
    """
    dim_names = _validate_dim_names(params, names, units)

    def slice_leaf(x: jax.Array, dims: DimNames) -> jax.Array:
        for dim, name in enumerate(dims):
            if name is not None and name in units:
                x = jnp.take(x, units[name], axis=dim)
        return x

    return jax.tree.map(slice_leaf, params, dim_names)


def merge_subnets(
    params: PyTree, names: PyTree, subnets: Sequence[PyTree], units: PyTree
) -> PyTree:
    """Merges the workers' trained subnets into the whole network.

    A parameter that one worker has is taken from that worker. A parameter that all workers have
    (connections within the backbone, and leaves without a hidden dim) becomes the mean of their
    values. Parameters that no worker has keep their old value.

    Args:
      params: The parameters of the whole network before training the subnets.
      names: As in :func:`extract_subnet`.
      subnets: The workers' parameters, stacked: leaves ``[workers, ...]``.
      units: By layer, int32 ``[workers, kept]``.
    """
    dim_names = _validate_dim_names(params, names, units)

    def merge_leaf(x: jax.Array, dims: DimNames, worker_values: jax.Array) -> jax.Array:
        def indices(k: Any) -> tuple[jax.Array, ...]:
            dim_indices = [
                units[name][k] if name in units else jnp.arange(size)
                for name, size in zip(dims, x.shape, strict=True)
            ]
            return jnp.ix_(*dim_indices) if dim_indices else ()

        def add(k: Any, carry: tuple[jax.Array, jax.Array]) -> tuple[jax.Array, jax.Array]:
            total, count = carry
            where = indices(k)
            return total.at[where].add(worker_values[k]), count.at[where].add(1.0)

        zeros = jnp.zeros_like(x), jnp.zeros(x.shape, jnp.float32)
        total, count = jax.lax.fori_loop(0, worker_values.shape[0], add, zeros)
        mean = total / jnp.maximum(count, 1.0).astype(total.dtype)
        return jnp.where(count > 0, mean, x)

    return jax.tree.map(merge_leaf, params, dim_names, subnets)


def _validate_dim_names(params: PyTree, names: PyTree, units: Mapping[str, Any]) -> PyTree:
    """Checks the dim names against ``params``, and returns them in the structure of ``params``."""
    leaves = leaves_with_paths(params)
    leaf_names = jax.tree.leaves(names, is_leaf=lambda x: isinstance(x, tuple))
    if len(leaves) != len(leaf_names):
        raise ValueError(
            f"names has {len(leaf_names)} leaves, but params has {len(leaves)}; expected a tuple "
            "of names for each leaf, in the same tree."
        )
    for (path, x), dims in zip(leaves, leaf_names, strict=True):
        if len(dims) != x.ndim:
            raise ValueError(
                f"params leaf {path!r} has {x.ndim} dims and the names {dims}; expected a name or "
                "None for each dim."
            )
    missing = set(units) - {name for dims in leaf_names for name in dims}
    if missing:
        raise ValueError(
            f"no dim of params is named {sorted(missing)}; expected every hidden layer."
        )
    return jax.tree.unflatten(jax.tree.structure(params), leaf_names)
