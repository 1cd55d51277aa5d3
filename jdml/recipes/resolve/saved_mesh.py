"""Finds the meshes with which ``--mesh.auto`` keeps a stopped run's number of workers.

The planner may prefer another number in another release or on other devices, which would change the
result of methods with local steps or compression.
"""

import dataclasses
import math

from jdml.compiler.costs.layout import AXES
from jdml.recipes.layout.options import LayoutOptions, MeshConfig
from jdml.sharding.mesh import WORKERS


def depends_on_workers(options: LayoutOptions) -> bool:
    """Checks whether the planner chooses the number of workers, and the result depends on it."""
    is_planned = options.mesh.auto and WORKERS not in options.mesh.fixed
    return is_planned and options.planned_algorithm != "exact"


def list_saved_meshes(
    saved_sizes: dict[str, int], options: LayoutOptions, num_devices: int
) -> list[MeshConfig]:
    """Returns the meshes to try first: the run's own, and then any with its number of workers."""
    given = options.mesh
    sizes = {axis: saved_sizes.get(axis, 1) for axis in AXES}
    meshes = []
    if math.prod(sizes.values()) == num_devices and given.fixed.items() <= sizes.items():
        meshes.append(dataclasses.replace(given, **sizes))  # type: ignore[arg-type]
    if depends_on_workers(options):
        meshes.append(dataclasses.replace(given, data=sizes[WORKERS]))
    return meshes
