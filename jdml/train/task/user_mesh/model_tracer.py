"""Traces the user's model under the mesh and the shardings that its code is written for.

The Trainer's programs run on the planner's mesh. Model code may instead name the user's axes, or
rely on Explicit shardings. The base class traces such code on the user's mesh, and replays it on
the planner's. This class supplies the specs that the weights and the batch would have in the user's
own program.
"""

import functools
from collections.abc import Callable
from typing import Any

import jax
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from jdml._internals.axes import get_logical_axis_rules
from jdml._typing import PyTree
from jdml.compiler.analysis.shard_statistics import find_shard_statistic
from jdml.runtime.warn import warn_once_per_job
from jdml.runtime.warning_categories import JdmlWarning
from jdml.sharding import specs as specs_by_rules
from jdml.sharding.batches.samples import resolve_sample_dims, sample_spec
from jdml.sharding.mesh import get_batch_axes
from jdml.sharding.paths import broadcast_specs, leaves_with_paths
from jdml.sharding.trees.divisibility import count_shards
from jdml.sharding.user_mesh.explicit import get_array_spec
from jdml.sharding.user_mesh.roles import UserMesh, rename_spec
from jdml.sharding.user_mesh.tracer import UserMeshTracer
from jdml.step.capture.own_layout import OwnShardings, has_axes_of
from jdml.step.capture.user_mesh import describe_new_types
from jdml.train.task.batches import BatchReader
from jdml.train.task.options import TrainerOptions


class ModelTracer(UserMeshTracer):
    """A tracer for functions of the model's arrays and a batch. It holds no arrays.

    ``options`` and all specs in this class have the user's axis names.

    Attributes:
      axis_rules: Flax's logical axis rules when the Trainer was created; it may plan again later.
    """

    def __init__(
        self,
        user: UserMesh | None,
        layout: OwnShardings,
        reader: BatchReader,
        options: TrainerOptions,
    ) -> None:
        # The base class uses this to reject a shard_map whose per-shard statistics would change.
        super().__init__(options.caller, user, find_shard_statistic)
        self._options = options
        self._layout = layout
        self._reader = reader
        self.axis_rules = get_logical_axis_rules()

    @property
    def has_given_specs(self) -> bool:
        """Whether the user has passed ``specs=`` or ``rules=``."""
        return self._options.specs is not None or self._options.rules is not None

    def call_model(
        self,
        function: Callable[..., PyTree],
        params: PyTree,
        state: PyTree,
        batch: PyTree,
        *others: PyTree,
    ) -> PyTree:
        """Returns ``function(params, state, batch, *others)`` inside a trace.

        ``others`` count as replicated, except for further pairs ``(params, state)`` in them.
        """

        def get_specs() -> list[P]:
            structure: Any = jax.tree.structure((params, state))

            def is_model(node: Any) -> bool:
                return structure == jax.tree.structure(node)

            model_specs = self._list_model_specs()
            specs = model_specs + self._list_batch_specs(batch)
            for node in jax.tree.leaves(others, is_leaf=is_model):
                specs += model_specs if is_model(node) else [P()]
            return specs

        return self.call(function, params, state, batch, *others, get_specs=get_specs)

    @functools.cached_property
    def own_specs(self) -> dict[int, P]:
        """Leaf index in ``(params, state)`` → spec, for the arrays whose layout the user chose.

        ``specs=`` and ``rules=`` come first, then the arrays' shardings, then their annotations.
        """
        return self.read_own_specs(skips_misfits=True)

    def read_own_specs(self, *, skips_misfits: bool) -> dict[int, P]:
        """Computes :attr:`own_specs`. An invalid annotation raises, unless ``skips_misfits``."""
        if self.user is None:
            return {}
        params = self._layout.shapes[0]
        given = self._options.specs
        if given is None and self._options.rules is not None:
            given = specs_by_rules(params, self.user.mesh, self._options.rules)
        if given is not None:
            return dict(enumerate(spec or P() for spec in broadcast_specs(given, params)))
        return self._layout.read_specs(self.user.mesh, skips_misfits=skips_misfits)

    def with_own_types(self, weights: tuple[PyTree, PyTree], mesh: Mesh) -> tuple[PyTree, PyTree]:
        """Gives ``(params, state)`` on ``mesh`` the Explicit shardings that the model relies on.

        If they do not fit in memory, or the model has no Explicit operations, the weights keep
        the planner's layout, with a warning.
        """
        if not mesh.explicit_axes or self.user is None:
            return weights
        specs = self._list_model_specs()
        # Without specs of the user's, the model expects all of its weights to be replicated.
        if self.fixes_types and (self.own_specs or self._fits_replicated(mesh)):
            shardings = [NamedSharding(mesh, spec) for spec in specs]
            return jax.device_put(
                weights, jax.tree.unflatten(jax.tree.structure(weights), shardings)
            )
        for (path, array), own_spec in zip(leaves_with_paths(weights[0]), specs, strict=False):
            axes = set(jax.tree.leaves(tuple(get_array_spec(array))))
            if count_shards(axes.intersection(mesh.explicit_axes), mesh) > 1 and not any(own_spec):
                warn_once_per_job(describe_new_types(self._caller, path), JdmlWarning)
                break
        return weights

    def _fits_replicated(self, mesh: Mesh) -> bool:
        size = sum(leaf.size * leaf.dtype.itemsize for leaf in jax.tree.leaves(self._layout.shapes))
        # The other half is left to the training state.
        return size <= self._options.budget(list(mesh.devices.flat)).usable / 2

    def _list_model_specs(self) -> list[P]:
        num_leaves = len(jax.tree.leaves(self._layout.shapes))
        return [self.own_specs.get(index, P()) for index in range(num_leaves)]

    def _list_batch_specs(self, batch: PyTree) -> list[P]:
        """Shards each array like the example's of the same path, or else of the same rank."""
        assert self.user is not None
        reader = self._reader
        dims = resolve_sample_dims(self._caller, reader.example, self._options.sample_dims)
        axes = get_batch_axes(self.user.planner_mesh)
        axes = tuple(axis for axis in axes if self.user.planner_mesh.shape[axis] > 1)
        by_path = {}
        by_rank: dict[int, P] = {}
        examples = zip(leaves_with_paths(reader.example), reader.shardings, dims, strict=True)
        for (path, leaf), sharding, dim in examples:
            spec = rename_spec(sample_spec(dim, axes), self.user.user_names)
            if has_axes_of(self.user.mesh, sharding):
                spec = sharding.spec
            by_path[path, leaf.ndim] = spec
            by_rank.setdefault(leaf.ndim, spec)
        specs = []
        for path, leaf in leaves_with_paths(batch):
            specs.append(by_path.get((path, leaf.ndim), by_rank.get(leaf.ndim, P())))
        return specs
