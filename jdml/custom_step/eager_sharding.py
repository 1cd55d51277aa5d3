"""Gives the NNX variables that a traced step creates the same metadata as under ``jax.jit``.

jdml turns off Flax's *eager sharding*, because it places new variables itself. Flax records that
setting in each variable's pytree structure, so the variable would not match a tree from elsewhere,
such as an Optax mask, or the shardings of an abstract model.
"""

import contextlib
from collections.abc import Collection
from typing import Any

import jax
from flax import nnx

from jdml._internals.modules import visiting_new_variables


def restoring_eager_metadata(
    mesh_axes: Collection[str] = (),
) -> contextlib.AbstractContextManager[None]:
    """Returns a context in which new variables record the eager-sharding setting of this moment.

    Call it before turning that setting off. It changes only metadata, and shards nothing. A
    variable with a sharding annotation is changed only if that names nothing but ``mesh_axes``.
    """
    is_eager = nnx.using_eager_sharding()

    def restore(variable: Any) -> None:
        if variable.eager_sharding:
            return
        # Flax shards each copy of an annotated variable, which needs a mesh with those axes.
        if (annotation := variable.get_metadata().get("out_sharding")) is not None:
            axes = set(mesh_axes).intersection(jax.sharding.get_abstract_mesh().axis_names)
            names = tuple(annotation) if isinstance(annotation, jax.P) else annotation
            if not axes or not axes.issuperset(jax.tree.leaves(names)):
                return
        variable.set_metadata(eager_sharding=is_eager)

    return visiting_new_variables(restore)
