"""Lets JAX trace the creation of NNX modules."""

import contextlib
from collections.abc import Iterator
from typing import Any


@contextlib.contextmanager
def tracers_as_data() -> Iterator[None]:
    """Makes NNX treat a traced attribute, as in ``self.mask = jnp.tril(...)``, like an array.

    NNX would otherwise treat it as static. Flax has no public API to unregister a data type.
    """
    from flax.nnx.pytreelib import DATA_REGISTRY
    from jax.interpreters.partial_eval import DynamicJaxprTracer

    added = {DynamicJaxprTracer} - DATA_REGISTRY
    DATA_REGISTRY.update(added)
    try:
        yield
    finally:
        DATA_REGISTRY.difference_update(added)


@contextlib.contextmanager
def without_origins_in_errors() -> Iterator[None]:
    """Omits a tracer's origin from error messages, because JAX scans the whole trace to find it.

    Flax 0.12.8 causes and catches such an error for each key that an ``Rngs`` draws, so the time to
    trace a model's creation would grow with the square of its layers.
    """
    from jax.interpreters.partial_eval import DynamicJaxprTracer

    tracer: Any = DynamicJaxprTracer
    describe = tracer._origin_msg
    tracer._origin_msg = _no_origin
    try:
        yield
    finally:
        if describe is not _no_origin:  # otherwise another thread restores it
            tracer._origin_msg = describe


def _no_origin(tracer: object) -> str:
    return ""
