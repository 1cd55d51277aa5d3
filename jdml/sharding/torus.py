"""Reduce-scatter over a mesh axis that covers two dims of a TPU torus.

If the axis covers both dims of a slice of v5e or v6e, TPU's compiler replaces a reduce-scatter by
an all-reduce, which sends twice the bytes and stores the whole sum on every chip (libtpu 0.0.50; no
tested compiler option changes this). Along one dim at a time the compiler keeps a reduce-scatter of
37 MB; one of 175 MB became an all-reduce along a single dim too. The program requests ``(a − 1)/a +
(b − 1)/(a b)`` of the array to be sent over ``a × b`` chips, which is ``(n − 1)/n``.
"""

import jax
import numpy as np
from jax.sharding import Mesh


def torus_reduce_scatter(x: jax.Array, axes: tuple[str, ...], mesh: Mesh) -> jax.Array:
    """Sums ``x`` [n · size, ...] over ``axes``; device k gets part k of the sum, [size, ...].

    Inside ``shard_map``, exact. Sends (n − 1)/n of ``x``'s bytes.

    Args:
      x: array whose leading dim is divided into n parts, in the row-major order of the axes.
      axes: manual mesh axes with n devices in total.
      mesh: the mesh; its devices provide their positions on the torus, if there is one.
    """
    for axis in axes:
        rows = find_torus_grid(mesh, axis)
        if rows is None:
            x = jax.lax.psum_scatter(x, axis, tiled=True)
            continue
        # Reorders the parts to match the order in which the two stages distribute them.
        order = rows.reshape(-1)
        if np.any(order != np.arange(order.size)):
            x = x.reshape(order.size, -1, *x.shape[1:])[order].reshape(x.shape)
        for lines in (rows.T, rows):
            x = jax.lax.psum_scatter(x, axis, axis_index_groups=lines.tolist(), tiled=True)
    return x


def find_torus_grid(mesh: Mesh, axis: str) -> np.ndarray | None:
    """Positions along the axis as rows and columns of a 2D torus, if the axis covers both dims.

    Args:
      mesh: a mesh of devices with coordinates, such as TPUs; for others the result is None.
      axis: one of its axes.
    """
    coords = _coordinates(mesh)
    if coords is None:
        return None
    lines = np.moveaxis(coords, mesh.axis_names.index(axis), -2)
    lines = lines.reshape(-1, *lines.shape[-2:])
    used = [dim for dim in range(lines.shape[-1]) if np.ptp(lines[..., dim]) > 0]
    if len(used) != 2:
        return None  # a single line of chips, or a 3D torus, which is left to the compiler
    first = _arrange_as_grid(lines[0][:, used])
    for line in lines[1:]:
        rows = _arrange_as_grid(line[:, used])
        if first is None or rows is None or not np.array_equal(rows, first):
            return None
    return first


def _arrange_as_grid(places: np.ndarray) -> np.ndarray | None:
    """Indices of ``places`` [n, 2] as [rows, columns], if they fill a two-dimensional rectangle."""
    ranks = [np.unique(column, return_inverse=True) for column in places.T]
    shape = tuple(len(values) for values, _ in ranks)
    if min(shape) < 2 or np.prod(shape) != len(places):
        return None
    rows = np.full(shape, -1)
    rows[ranks[0][1], ranks[1][1]] = np.arange(len(places))
    return None if np.any(rows < 0) else rows


def _coordinates(mesh: Mesh) -> np.ndarray | None:
    """Coordinates of TPUs in their slice, [*mesh, coordinates]; None for other devices."""
    if any(getattr(device, "coords", None) is None for device in mesh.devices.flat):
        return None
    places = np.array([device.coords for device in mesh.devices.flat])
    return places.reshape(*mesh.devices.shape, -1)
