"""Detects the platform for which a function is being traced."""

import jax
from jax.sharding import AxisType


def traced_platform() -> str | None:
    """The platform for which the current function is traced; its devices need not be attached.

    It looks at the devices of the surrounding mesh. The default backend would be wrong when
    compiling ahead of time, and ``jax.lax.platform_dependent`` would trace both variants on every
    platform. Without a mesh (plain ``jax.jit``) it returns None.
    """
    device = jax.sharding.get_abstract_mesh().abstract_device
    return None if device is None else device.platform


def traced_for_tpu() -> bool:
    return traced_platform() == "tpu"


def kernels_run_here() -> bool:
    """Whether a Pallas kernel can be called here.

    It can on TPU, inside a ``shard_map`` in which every mesh axis is manual, because XLA's
    partitioner cannot divide a kernel along an automatic axis.
    """
    mesh = jax.sharding.get_abstract_mesh()
    return traced_for_tpu() and all(t == AxisType.Manual for t in mesh.axis_types)
