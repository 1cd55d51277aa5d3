"""Changes what NNX takes for data among the attributes of a module."""

import contextlib
from collections.abc import Iterator


@contextlib.contextmanager
def tracers_as_data() -> Iterator[None]:
    """Makes NNX treat a traced attribute, as in ``self.mask = jnp.tril(...)``, like an array.

    It would otherwise take it for a constant. Flax can register a type, but not remove it again.
    """
    from flax.nnx.pytreelib import DATA_REGISTRY
    from jax.interpreters.partial_eval import DynamicJaxprTracer

    added = {DynamicJaxprTracer} - DATA_REGISTRY
    DATA_REGISTRY.update(added)
    try:
        yield
    finally:
        DATA_REGISTRY.difference_update(added)
