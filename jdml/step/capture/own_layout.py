"""The layout that a model brings with it: its arrays' shardings and its Flax annotations."""

from collections.abc import Mapping
from typing import Any, NamedTuple

import jax
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from jdml._typing import PyTree
from jdml.sharding.annotations import AnnotationReader


class OwnShardings(NamedTuple):
    """What a model says about its layout. Dicts are keyed by the leaf index in ``shapes``.

    Attributes:
      shapes: The model's ``(params, state)``, with their annotations.
      shardings: The shardings of the arrays that were given on a mesh.
      created_specs: The specs of the arrays that the model's function shards itself.
    """

    shapes: tuple[PyTree, PyTree]
    shardings: dict[int, NamedSharding]
    created_specs: dict[int, P]

    def read_specs(self, mesh: Mesh, *, skips_misfits: bool = False) -> dict[int, P]:
        """Returns the specs that apply to this mesh. A sharding overrides an annotation.

        Raises:
          ValueError: an annotation does not fit its array, unless ``skips_misfits`` is set.
        """
        specs = {index: spec for index, spec in self.created_specs.items() if any(spec)}
        reader = AnnotationReader(self.shapes, mesh)
        for index, leaf in enumerate(reader.leaves):
            try:
                spec = reader.read_spec(leaf, leaf.path.partition("/")[2])
            except ValueError:
                if skips_misfits:
                    continue
                raise
            if spec is not None:
                specs[index] = spec
        placed = {}
        for index, sharding in self.shardings.items():
            if has_axes_of(mesh, sharding):
                placed[index] = sharding
        # A replicated array is deliberate only if another one is sharded.
        if not all(sharding.is_fully_replicated for sharding in placed.values()):
            specs |= {index: sharding.spec for index, sharding in placed.items()}
        return specs


def has_axes_of(mesh: Mesh, sharding: Any) -> bool:
    """Checks whether a sharding's spec has the same meaning on this mesh."""
    if not isinstance(sharding, NamedSharding):
        return False
    return sharding.mesh.shape.items() <= mesh.shape.items()


def find_named_shardings(leaves: Mapping[int, Any]) -> dict[int, NamedSharding]:
    """Returns the shardings of those arrays and shapes that are on a mesh."""
    shardings = {}
    for index, leaf in leaves.items():
        if isinstance(leaf, jax.core.Tracer):
            continue
        if isinstance(sharding := getattr(leaf, "sharding", None), NamedSharding):
            shardings[index] = sharding
    return shardings
