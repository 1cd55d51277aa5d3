"""Keeps float64 away from TPUs, which lack that type; used by several experiments."""

import contextlib
from collections.abc import Iterator

import jax
from jax.sharding import Mesh
from rich.console import Console

from experiments.hosts import mesh_of
from experiments.refusal import RefusalError
from jdml.runtime.plugins import may_use_tpus


def avoid_tpus(console: Console) -> None:
    """Moves a whole experiment of one host from TPUs to the CPU. Call it before using a device."""
    if may_use_tpus(jax.config.values["jax_platforms"]):
        jax.config.update("jax_platforms", "cpu")
        console.print("This experiment runs on the host's CPU, because TPUs lack float64.")


def choose_float64_mesh(mesh: Mesh, console: Console) -> Mesh:
    """Returns ``mesh``, or in place of TPUs a mesh of the same shape on this host's CPU.

    Each host then has a mesh of its own, and repeats the same computation.

    Args:
      mesh: From ``make_worker_mesh``, which also makes the CPU simulate enough devices.
      console: Where the choice is printed.

    Raises:
      RefusalError: ``JAX_PLATFORMS`` leaves out the CPU.
    """
    if mesh.devices.flat[0].platform != "tpu":
        return mesh
    try:
        cpus = jax.local_devices(backend="cpu")
    except RuntimeError:
        raise RefusalError(
            "This experiment needs the host's CPU for float64, but JAX_PLATFORMS="
            f"{jax.config.values['jax_platforms']} leaves it out; set JAX_PLATFORMS=tpu,cpu."
        ) from None
    console.print(
        f"TPUs lack float64, so the parts that need it run on {mesh.size} simulated devices of the "
        "host's CPU.",
        soft_wrap=True,
    )
    return mesh_of(mesh.shape, cpus[: mesh.size])


@contextlib.contextmanager
def enable_float64(mesh: Mesh) -> Iterator[None]:
    """Enables float64, and makes a device of the mesh the default for new arrays."""
    with jax.enable_x64(True), jax.default_device(mesh.local_devices[0]):
        yield
