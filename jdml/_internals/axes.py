"""Reads and binds named axes without starting a trace, which JAX has no public functions for."""

import contextlib


def binding_axes(sizes: dict[str, int]) -> contextlib.AbstractContextManager[None]:
    """Returns a context in which every trace may use collectives over these axes.

    JAX treats the context like a trace, so ``jax.set_mesh`` fails inside it.
    """
    from jax._src import core

    return core.extend_axis_env_nd(sizes.items())


def get_bound_axes() -> dict[str, int]:
    """Returns name → size for the axes that collectives may use here."""
    from jax._src import core

    sizes = core.get_axis_env().axis_sizes
    return {name: size for name, size in sizes.items() if isinstance(name, str)}


def get_vmapped_mesh_axes() -> frozenset[str]:
    """Returns the ``spmd_axis_name`` of each surrounding ``vmap``."""
    from jax._src import core

    return frozenset(map(str, core.get_axis_env().spmd_axis_names))


def checking_varying_axes(is_on: bool) -> contextlib.AbstractContextManager[None]:
    """Returns the context that ``shard_map`` enters for its argument ``check_vma``."""
    from jax._src import config

    return config._check_vma(is_on)
