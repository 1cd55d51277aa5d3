"""Reads and binds JAX's named axes without starting a trace, and Flax's rules for logical axes."""

import contextlib
from typing import Any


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


def get_logical_axis_rules() -> Any:
    """Returns the ``(logical name, mesh axes)`` pairs that are current in Linen and NNX."""
    from flax.core import spmd

    return spmd.get_logical_axis_rules()


def logical_axis_rules(rules: Any) -> contextlib.AbstractContextManager[None]:
    """Returns a context in which these pairs are current."""
    from flax.core import spmd

    return spmd.logical_axis_rules(rules)
