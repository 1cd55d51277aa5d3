"""Calls the user's code from a program for the planner's mesh.

Most code mentions no mesh, and is called directly. Other code is traced on the user's mesh, and
then replayed on the planner's. Only a trace shows what the code needs, so these are tried in order:

1. A direct call, if the axis names are the planner's, and no argument has Explicit axes.
2. The user's mesh with Auto axes, on which no layout is ambiguous.
3. With Explicit axes, and the shardings of the user's arrays in the types, as under ``jax.jit``.
4. With the batch axes, and then all axes, of size 1. These divide any shape and never conflict,
   which serves shapes that the user's own program does not see, such as one process's batch.
"""

import contextlib
import functools
import itertools
from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from jdml._internals.axes import binding_axes, get_bound_axes, get_vmapped_mesh_axes
from jdml._internals.errors import Failure, is_of_unbound_axis, missing_mesh_axis
from jdml._internals.meshes import MeshContext
from jdml._internals.staging import unstaging_on_error
from jdml._typing import PyTree
from jdml.sharding.constrain import call_in_mesh, remove_spec_axes, renaming_rules
from jdml.sharding.trees.divisibility import count_shards, entry_to_axes
from jdml.sharding.user_mesh.explicit import with_auto_axes, with_explicit_axes
from jdml.sharding.user_mesh.methods import leaving_workers_context, naming_data_axis
from jdml.sharding.user_mesh.replay import Replay, StatisticFinder, add_user_names
from jdml.sharding.user_mesh.roles import UserMesh
from jdml.sharding.user_mesh.typed_specs import check_no_collective_over_copies
from jdml.tracing.call import TracedCall, trace_call
from jdml.tracing.walk import locate_error

_WRONG_MESH = (Failure.NEEDS_MESH, Failure.OTHER_MESH)
_USES_WORKER_AXIS = (Failure.CONSTRAINS_MAPPED_AXIS, Failure.SHARDS_MAPPED_AXIS)


class MeshMismatchError(ValueError):
    """The user's code needs another mesh than the step has."""


class UserMeshTracer:
    """Calls functions of one user's program, and remembers what they need.

    Args:
      caller: The name that prefixes errors.
      user: The user's mesh, or None if the planner chooses the mesh.
      find_statistic: As for ``Replay``, if workers may call the functions.
      keeps_layouts: As for ``Replay``.

    Attributes:
      needs_explicit_axes: Whether a call has failed with Auto axes.
      result_specs: Leaf index → spec on the user's mesh, for the results of the last call. It is
        empty unless that call had Explicit axes, and the true types of its arguments.
    """

    def __init__(
        self,
        caller: str,
        user: UserMesh | None,
        find_statistic: StatisticFinder | None = None,
        keeps_layouts: bool = False,
    ) -> None:
        self._caller = caller
        self._find_statistic = find_statistic
        self._keeps_layouts = keeps_layouts
        self.user = user
        self._needs_replay = user is not None and user.is_renamed
        self._explicit_axes = frozenset(user.mesh.explicit_axes if user else ())
        self.needs_explicit_axes = False
        self.result_specs: dict[int, P] = {}

    @property
    def fixes_types(self) -> bool:
        """Whether the user's code relies on the shardings in its weights' types."""
        return self.needs_explicit_axes and bool(self._explicit_axes)

    @property
    def always_replays(self) -> bool:
        """Whether :meth:`call` no longer tries a direct call for a function with arguments."""
        return self._needs_replay or bool(self._explicit_axes)

    def describe(self) -> list[str]:
        """Returns messages on the roles of the axes, and on Explicit layouts."""
        lines = self.user.describe() if self.user else []
        if self.needs_explicit_axes:
            line = "the activations get planned shardings, in place of out_sharding= and reshard"
            lines.append(f"{line}; the weights keep theirs" if self.fixes_types else line)
        return lines

    def call(
        self,
        function: Callable[..., PyTree],
        *args: PyTree,
        mesh: Mesh | None = None,
        get_specs: Callable[[], Sequence[P]] | None = None,
        reported_as: tuple[Callable[..., Any], Sequence[str]] | None = None,
    ) -> PyTree:
        """Returns ``function(*args)`` inside a trace. The function may run several times.

        Args:
          function: A pure function of pytrees.
          *args: Its arguments. Leaves that are not arrays stay static.
          mesh: The planner's mesh, or one worker's part of it, if it is to be JAX's current mesh.
          get_specs: Returns the spec that each leaf has in the user's own program. By default all
            are replicated. Only Explicit axes need them.
          reported_as: As for ``trace_call``.

        Raises:
          MeshMismatchError: the function does not work on the user's mesh.
        """
        may_read_types = bool(self._explicit_axes and args)
        if not self._needs_replay and not may_read_types:
            try:
                with unstaging_on_error():  # The next attempt repeats what this one has traced.
                    return function(*args) if mesh is None else call_in_mesh(function, mesh, *args)
            except Exception as error:  # JAX's errors about meshes have no common class.
                if _matches(error, *_WRONG_MESH, Failure.NEEDS_EXPLICIT_AXES):
                    if self.user is None:
                        raise self._explain(error) from None
                elif self.user is None or not _matches(error, *_USES_WORKER_AXIS):
                    raise
            self._needs_replay = True
        trace_function = functools.partial(trace_call, function, reported_as=reported_as)
        with _with_current_mesh(mesh):
            return self._trace_and_replay(trace_function, args, mesh, get_specs)

    def _trace_and_replay(
        self,
        trace_function: Callable[..., TracedCall],
        args: PyTree,
        mesh: Mesh | None,
        get_specs: Callable[[], Sequence[P]] | None,
    ) -> PyTree:
        user = self.user
        assert user is not None
        bound_axes = get_bound_axes().keys() & user.user_names.keys()
        taken_axes = get_vmapped_mesh_axes() | bound_axes
        leaves, structure = jax.tree.flatten(args)
        has_workers = "data" in bound_axes

        def trace(source: MeshContext) -> TracedCall:
            specs: Sequence[P] = [P()] * len(leaves)
            missing_axes = self._explicit_axes if args else frozenset()
            if source.abstract.explicit_axes:
                specs = get_specs() if get_specs else specs
                specs, missing_axes = _fit_specs(leaves, specs, source.concrete)
            with (
                leaving_workers_context(MeshContext.current() if has_workers else None),
                naming_data_axis(user.user_names["data"] if has_workers else "data"),
                binding_axes(add_user_names(get_bound_axes(), user.planner_names)),
                source.enter(),
                renaming_rules(source.concrete, user.user_names),
            ):
                types = jax.tree.unflatten(structure, map(_with_type, leaves, specs))
                traced = trace_function(*types)
            check_no_collective_over_copies(self._caller, traced.jaxpr, missing_axes)
            return traced

        source, traced = self._try_meshes(trace, [user.user_names[axis] for axis in taken_axes])
        self.result_specs = {}
        if source.abstract.explicit_axes and not source.omits_unit_axes:
            for index, result in enumerate(jax.tree.leaves(traced.rebuild(traced.jaxpr.out_avals))):
                if isinstance(result, jax.core.ShapedArray):
                    self.result_specs[index] = result.sharding.spec
        target = mesh or user.planner_mesh
        replay = Replay(
            self._caller,
            user,
            source,
            target,
            taken_axes,
            user.planner_names,
            keeps_layouts=self._keeps_layouts,
            find_statistic=self._find_statistic,
        )
        results = replay.evaluate(traced.jaxpr, *itertools.compress(leaves, traced.is_input))
        return traced.rebuild(list(map(jnp.asarray, results)))

    def _try_meshes(
        self, trace: Callable[[MeshContext], TracedCall], taken_axes: Collection[str]
    ) -> tuple[MeshContext, TracedCall]:
        errors: list[Exception] = []
        for source in self._iter_meshes(taken_axes, errors):
            try:
                return source, trace(source)
            except Exception as error:
                errors.append(error)
        # An error of another kind is a bug in the function, which the last trace came closest to.
        for failure in reversed(errors):
            if not _matches(failure, *_WRONG_MESH):
                raise failure
        raise self._explain(next(filter(missing_mesh_axis, errors), errors[-1])) from None

    def _iter_meshes(
        self, taken_axes: Collection[str], errors: list[Exception]
    ) -> Iterator[MeshContext]:
        """Yields the contexts to try. The caller appends the error of each to ``errors``."""
        assert self.user is not None

        def iter_sizes(mesh: Mesh) -> Iterator[MeshContext]:
            # A worker has one position on its axis, unless the code refers to the whole Mesh.
            of_worker = _shrink(mesh, taken_axes)
            yield MeshContext(of_worker.abstract_mesh, of_worker)
            if of_worker != mesh:
                yield MeshContext(mesh.abstract_mesh, mesh)

        if not self.fixes_types:
            yield from iter_sizes(with_auto_axes(self.user.mesh))
            # With a current mesh, Linen takes logical names for mesh axes.
            if Failure.AXIS_NOT_FREE.matches(errors[-1]):
                yield MeshContext.empty()
            if not Failure.NEEDS_EXPLICIT_AXES.matches(errors[-1]):
                return
            self.needs_explicit_axes = True
            errors.clear()
        explicit = with_explicit_axes(self.user.mesh)
        yield from iter_sizes(explicit)
        # In the last contexts, JAX drops a collective over an axis of size 1, even an unbound one.
        if is_of_unbound_axis(errors[-1]):
            return
        bound_axes = get_bound_axes()
        names = self.user.planner_names
        free_axes = [axis for axis in names if bound_axes.get(names[axis], 1) == 1]
        batch_axes = [axis for axis in free_axes if names[axis] in ("data", "fsdp", "expert")]
        for mesh in dict.fromkeys([_shrink(explicit, batch_axes), _shrink(explicit, free_axes)]):
            yield MeshContext(mesh.abstract_mesh, mesh, omits_unit_axes=True)

    def _explain(self, error: Exception) -> MeshMismatchError:
        if self.user is None:
            problem = "needs a mesh, but none is given"
        else:
            problem = f"is written for another mesh than {dict(self.user.mesh.shape)}"
            if axis := missing_mesh_axis(error):
                problem = f"names the axis {axis!r}, but the mesh is {dict(self.user.mesh.shape)}"
        return MeshMismatchError(
            f"{self._caller}: the code at {locate_error(error)} {problem}. Pass the model's own "
            "Mesh as mesh=, or the sizes of its axes."
        )


def _matches(error: Exception, *failures: Failure) -> bool:
    return any(failure.matches(error) for failure in failures)


def _with_current_mesh(mesh: Mesh | None) -> contextlib.AbstractContextManager[None]:
    if mesh is None or not jax.sharding.get_abstract_mesh().empty:
        return contextlib.nullcontext()
    return jax.sharding.use_abstract_mesh(mesh.abstract_mesh)


def _fit_specs(
    leaves: Sequence[Any], specs: Sequence[P], mesh: Mesh
) -> tuple[list[P], frozenset[str]]:
    """Replicates the dims that their axes do not divide; also returns those axes."""
    fitted = list(specs)
    missing_axes: set[str] = set()
    for index, spec in enumerate(specs):
        for dim, axes in enumerate(map(entry_to_axes, spec.partitions)):
            if leaves[index].shape[dim] % count_shards(axes, mesh):
                fitted[index] = remove_spec_axes(fitted[index], frozenset(axes))
                missing_axes.update(axes)
    return fitted, frozenset(missing_axes)


def _with_type(leaf: Any, spec: P) -> Any:
    """Returns the type of an array on the current mesh, and any other leaf unchanged."""
    if not (hasattr(leaf, "shape") and hasattr(leaf, "dtype")):
        return leaf
    aval = jax.typeof(leaf)
    sharding = NamedSharding(jax.sharding.get_abstract_mesh(), spec)
    return jax.ShapeDtypeStruct(aval.shape, aval.dtype, sharding=sharding, weak_type=aval.weak_type)


def _shrink(mesh: Mesh, axes: Collection[str]) -> Mesh:
    """Returns the part of the mesh at the first position of these axes."""
    index = tuple(slice(1 if axis in axes else None) for axis in mesh.axis_names)
    return Mesh(mesh.devices[index], mesh.axis_names, axis_types=mesh.axis_types)
