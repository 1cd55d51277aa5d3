"""A scan over stacked layers, which generation on a CPU replaces with a Python loop."""

import contextlib
from collections.abc import Callable, Iterator
from contextvars import ContextVar

import jax

from jdml._typing import PyTree

LayerFn = Callable[[PyTree, PyTree, PyTree], tuple[PyTree, PyTree]]
ScanFn = Callable[[LayerFn, PyTree, PyTree, PyTree, int], tuple[PyTree, PyTree]]


def plain_scan(
    layer: LayerFn, carry: PyTree, params: PyTree, xs: PyTree, unroll: int
) -> tuple[PyTree, PyTree]:
    """Implements :func:`scan_layers` with ``jax.lax.scan``."""
    return jax.lax.scan(lambda carry, x: layer(carry, *x), carry, (params, xs), unroll=unroll)


_scan: ContextVar[ScanFn] = ContextVar("scan", default=plain_scan)


def scan_layers(
    layer: LayerFn, carry: PyTree, params: PyTree, xs: PyTree = None, *, unroll: int = 1
) -> tuple[PyTree, PyTree]:
    """Applies stacked layers one after the other, like ``jax.lax.scan``.

    Args:
      layer: ``(carry, a layer's parameters, its slice of xs) -> (carry, y)``.
      carry: The input of the first layer.
      params: Parameters with a leading dim of layers.
      xs: Further inputs with a leading dim of layers, such as random keys.
      unroll: Number of layers in one iteration of the compiled loop.

    Returns:
      The last carry, and the stacked ``y``.
    """
    return _scan.get()(layer, carry, params, xs, unroll)


@contextlib.contextmanager
def override_scan(scan: ScanFn) -> Iterator[None]:
    """Makes :func:`scan_layers` call ``scan`` inside the ``with`` block."""
    with _scan.set(scan):
        yield
