"""Lets JAX trace the creation of NNX modules."""

import contextlib
import threading
from collections.abc import Callable, Iterator
from typing import Any

_PATCH_LOCK = threading.RLock()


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
def visiting_new_variables(visit: Callable[[Any], None]) -> Iterator[None]:
    """Calls ``visit`` on each NNX variable that this thread constructs, before anything uses it."""
    from flax import nnx

    variable_class: Any = nnx.Variable
    thread = threading.current_thread()

    def initialize_and_visit(variable: Any, *args: Any, **kwargs: Any) -> None:
        initialize(variable, *args, **kwargs)
        if threading.current_thread() is thread:
            visit(variable)

    with _PATCH_LOCK:
        initialize = variable_class.__init__
        variable_class.__init__ = initialize_and_visit
        try:
            yield
        finally:
            variable_class.__init__ = initialize
