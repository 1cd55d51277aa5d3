"""Binds a named axis without starting a trace, which JAX's public functions cannot do."""

import contextlib


def binding_axis(name: str, size: int) -> contextlib.AbstractContextManager[None]:
    """Returns a context in which every trace may use collectives over the axis ``name``.

    JAX treats the context like a trace, so ``jax.set_mesh`` fails inside it.
    """
    from jax._src import core

    return core.extend_axis_env_nd([(name, size)])
