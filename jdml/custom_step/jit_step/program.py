"""Builds and runs the jitted program behind ``jit_step``, for one structure of arguments.

A :class:`JitProgram` first traces the user's function to find its *state*: the variables of NNX
objects, and the arguments for which it returns a new value. All other arguments are *data*. It then
chooses shardings for both, and jits a pure function ``(state, data) -> (new state, other outputs)``
with automatic sharding constraints on the activations. ``JittedStep`` caches one program per
argument structure.
"""

import dataclasses
import functools
import itertools
import logging
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import jax
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from jdml._typing import PyTree
from jdml.compiler import dumps
from jdml.compiler.drivers.activations import ActivationSharder, call_with_workarounds
from jdml.compiler.gradient_passes.auto_sharding.unused_axes import (
    explain_unused_axis,
    find_non_sharding_axes,
    find_unreferenced_axes,
)
from jdml.runtime import order
from jdml.runtime.warn import log_once_per_job, warn_once_per_job
from jdml.runtime.warning_categories import PerformanceWarning
from jdml.sharding.annotations import AnnotationReader
from jdml.sharding.batches.samples import sample_spec
from jdml.sharding.constrain import call_in_mesh, use_rules
from jdml.sharding.multihost.arrays import (
    is_global,
    is_on_mesh,
    is_placed,
    put_local_shards,
    spans_all_processes,
)
from jdml.sharding.multihost.batches import HostBatch
from jdml.sharding.multihost.programs import check_same_program
from jdml.sharding.operations.gathered import warn_of_unused_codec
from jdml.sharding.paths import as_pytree, broadcast_specs, leaves_with_paths
from jdml.sharding.programs.memory import peak_bytes
from jdml.sharding.programs.unreadable import skipped_if_unreadable
from jdml.sharding.rules import Axis, Rules
from jdml.sharding.specs import specs
from jdml.sharding.trees.divisibility import (
    Note,
    count_shards,
    entry_to_axes,
    fit_spec,
    get_leaf_shape,
    log_notes,
)
from jdml.sharding.trees.state_specs import extend_specs_to_arguments
from jdml.sharding.user_mesh import explicit
from jdml.step.calls.arguments import (
    CallArguments,
    copy_aliased_arrays,
    could_be_batch,
    find_read_only_weights,
    find_returned_state,
    find_stacked_weights,
    find_unsafe_to_donate,
    get_argument_sample_dims,
    parameter_positions,
)
from jdml.step.calls.function import PureStep
from jdml.tracing.walk import walk_equations

_log = logging.getLogger("jdml.sharding")


@dataclasses.dataclass(eq=False, repr=False)
class JitSettings:
    """The arguments of ``jit_step``.

    ``given_mesh`` is the mesh with the user's axis types. ``donated`` and ``static`` hold argument
    positions and names. If ``donated`` is not empty, only these arguments are donated.
    """

    function: Callable[..., Any]
    given_mesh: Mesh
    rules: Rules
    param_specs: PyTree
    batch: Axis
    donate: bool | None
    donated: frozenset[int | str]
    constrain_activations: bool
    static: frozenset[int | str]
    sample_dims: Mapping[str, PyTree]
    host_batch: HostBatch

    @property
    def mesh(self) -> Mesh:
        """The mesh with Auto axes."""
        return explicit.with_auto_axes(self.given_mesh)


class JitProgram:
    """The compiled function for arguments of one structure.

    The constructor finds the state, and :meth:`prepare` builds ``jitted``. Each call then goes
    through :meth:`place_arguments`, :meth:`run` and :meth:`assemble_result`.

    The user's function is traced inside these wrappers, outermost first:

    1. ``_pure`` converts ``(state, data)`` to arguments, and separates the new state again.
    2. ``_trace`` tries Auto mesh axes, and falls back to Explicit axes.
    3. ``_call_with_pass`` adds sharding constraints and XLA workarounds.
    4. ``_call`` activates the rules, and its ``PureStep`` rebuilds the NNX objects.

    Attributes:
      is_explicit: whether the arguments came with Explicit axes, or the function needs them.
      weight_indices: the indices of the arguments that are state or read-only weights.
      state_specs: the distinct specs of the state, after :meth:`prepare`.
    """

    def __init__(self, settings: JitSettings, call: CallArguments, is_explicit: bool) -> None:
        self._settings, self._graphdef, self._names = settings, call.graphdef, call.names
        self._pure_step = PureStep("jit_step", settings.function, call)
        self._activation_pass: ActivationSharder | None = None
        self._was_called = False
        self.jitted: Any = None
        self.is_explicit = is_explicit
        self._specs = jax.tree.map(explicit.get_array_spec, (call.variables, call.args))
        variables, outputs = jax.eval_shape(self._trace, call.variables, call.args)
        self._pure_step.warn_of_shared_variables("use the module itself instead of its State")
        self._new_variables: Any = jax.tree.structure(variables)
        is_first_state = 0 in find_returned_state(call.args, outputs)
        stacked = find_stacked_weights(call, settings.sample_dims, is_first_state)
        # Maps the index of each state argument to the index of the output with its new value.
        self._returned = find_returned_state(call.args, outputs, stacked)
        self._not_donated = find_unsafe_to_donate(call.args, self._returned)
        if settings.donated:
            donated = call.select_indices(settings.donated, parameter_positions(settings.function))
            self._not_donated = [i for i in (*call.modules, *self._returned) if i not in donated]
        read_only = find_read_only_weights(call.args, self._returned, stacked)
        self._read_only = [i for i in read_only if call.names[i] not in settings.sample_dims]
        self.weight_indices = [*self._returned, *self._read_only]

    def prepare(self, call: CallArguments, mesh: Mesh) -> None:
        """Chooses the shardings and builds ``jitted``, unless that has been done."""
        if self.jitted is not None:
            return
        settings, read_only = self._settings, self._read_only
        state, data = self._split_arguments(call)
        self._shardings = self._choose_weight_shardings(
            state, [*call.modules, *self._returned], call, mesh
        )
        self.state_specs = {sharding.spec for sharding in jax.tree.leaves(self._shardings)}
        self._sample_dims = get_argument_sample_dims(call.names, data, settings.sample_dims)
        self._data_shardings = [
            self._choose_data_shardings(x, i, call, mesh) for i, x in enumerate(data)
        ]
        # For each data argument, a predicate that says whether a leaf keeps its sharding. Read-only
        # parameters, as in an evaluation, also keep leaves that are replicated.
        self._keeps_sharding = [
            is_placed if could_be_batch(x) and i not in read_only else is_on_mesh
            for i, x in enumerate(data)
        ]
        self._donates = bool(settings.donate)
        state, data = self.place_arguments(call)
        self._specs = jax.tree.map(explicit.get_array_spec, self._merge_arguments(state, data))
        # The rewrite passes take the batch leaves separately from all others ("weights").
        # ``_is_batch`` has one flag per leaf of ``(NNX variables, args)``.
        flags = self._batch_flags(data, read_only, mesh)
        dims = zip(jax.tree.leaves(flags), itertools.chain(*self._sample_dims), strict=True)
        self._batch_dims = [dim for is_batch, dim in dims if is_batch]
        self._is_batch = jax.tree.leaves(
            self._merge_arguments(jax.tree.map(lambda _: False, state), flags)
        )
        self._weight_specs = _partition_leaves(jax.tree.leaves(self._specs), self._is_batch)[0]
        # Plain data parallelism has no conflict between the axes of weights and of activations.
        is_sharded = any(count_shards(x, mesh) > 1 for spec in self._weight_specs for x in spec)
        if is_sharded or not explicit.is_explicit_mesh_set():
            self._activation_pass = ActivationSharder(
                settings.mesh,
                entry_to_axes(settings.batch),
                settings.rules,
                settings.constrain_activations,
                only_if_needed=not is_sharded,
            )
        self.jitted = self._jit()
        if settings.donate is None and _exceeds_memory(self.jitted, (state, data), mesh):
            log_once_per_job(
                _log,
                "jit_step: two copies of the state do not fit in a device's memory, so each step "
                "deletes the old arrays. Copy those that you keep (jnp.copy), and pass "
                "donate=True.",
            )
            self._donates = True
            self.jitted = self._jit()
        self._warn_of_unused_axes(state, data)
        if settings.rules is not None and (codec := settings.rules.fsdp_codec) is not None:
            warn_of_unused_codec("jit_step", codec, mesh, self.jitted.trace(state, data).jaxpr)

    def _choose_weight_shardings(
        self, tree: PyTree, indices: Sequence[int], call: CallArguments, mesh: Mesh
    ) -> PyTree:
        """Returns the shardings of ``tree``, which holds the arguments at ``indices``."""
        settings = self._settings

        def make_specs() -> PyTree:
            if settings.param_specs is None:
                return specs(tree, mesh, settings.rules)
            names = [call.names[i] for i in indices]
            arguments = call.select_by_name([*call.modules, *self.weight_indices])
            return extend_specs_to_arguments(tree, names, arguments, settings.param_specs)

        return _state_shardings(tree, mesh, make_specs)

    def _choose_data_shardings(
        self, data: PyTree, index: int, call: CallArguments, mesh: Mesh
    ) -> PyTree:
        """Returns a data argument's shardings, which apply unless it is already on the mesh."""
        name = call.names[index]
        if index in self._read_only:
            try:
                return self._choose_weight_shardings(data, [index], call, mesh)
            except ValueError as error:  # the rules may be those of another model
                log_once_per_job(
                    _log, "jit_step: %s is sharded along dim 0, because of: %s", name, error
                )
        return _batch_shardings(name, data, self._sample_dims[index], mesh, self._settings)

    def _warn_of_unused_axes(self, *arguments: PyTree) -> None:
        """Warns about mesh axes that nothing is sharded over.

        Batch axes are skipped, because an indivisible batch was already logged when it was placed.
        """
        mesh, batch_axes = self._settings.mesh, entry_to_axes(self._settings.batch)
        # Under another transformation the shardings of the arguments are unknown.
        is_traced = any(isinstance(x, jax.core.Tracer) for x in jax.tree.leaves(arguments))
        if is_traced or not (unused := find_non_sharding_axes(mesh, batch_axes, arguments)):
            return
        jaxpr = self.jitted.trace(*arguments).jaxpr  # the call reuses this trace
        for axis in find_unreferenced_axes(unused, walk_equations(jaxpr)):
            explanation = explain_unused_axis(mesh, axis, f"batch={(*batch_axes, axis)}")
            warn_once_per_job(
                f"jit_step: nothing is sharded over mesh axis {axis!r} of size {mesh.shape[axis]}: "
                f"no argument, no constraint in the function. {explanation}",
                PerformanceWarning,
            )

    def _batch_flags(self, data: PyTree, weights: Sequence[int], mesh: Mesh) -> list[PyTree]:
        """Returns ``data`` with True for each batch leaf, and False for others such as weights."""
        settings = self._settings
        flags = [
            _flag_batch_sharded(*pair, mesh, settings)
            for pair in zip(data, self._sample_dims, strict=True)
        ]
        candidates = [
            i for i, x in enumerate(flags) if i not in weights and any(jax.tree.leaves(x))
        ]
        batches = [
            i
            for i in candidates
            if could_be_batch(data[i]) or self._names[i] in settings.sample_dims
        ]
        # If no argument clearly is a batch, pick the last candidate, because weights usually come
        # before the batch.
        batches = batches or candidates[-1:]
        return [
            x if i in batches else jax.tree.map(lambda _: False, x) for i, x in enumerate(flags)
        ]

    def run(self, state: PyTree, data: PyTree) -> tuple[PyTree, PyTree]:
        """Runs the step. The first call checks its traffic, and that all hosts have one program."""
        is_multi_host = spans_all_processes(self._settings.mesh)
        if not self._was_called and (is_multi_host or self._activation_pass is not None):
            self._was_called = True
            if not any(isinstance(x, jax.core.Tracer) for x in jax.tree.leaves((state, data))):
                traced = self.jitted.trace(state, data)  # the call reuses trace and program
                if is_multi_host:
                    check_same_program("jit_step", traced.lower())
                if self._activation_pass is not None:
                    self._activation_pass.check(lambda: traced.lower().compile())
        if is_multi_host:
            order.count_step("a call of jit_step")
        return self.jitted(state, data)

    def _jit(self) -> Any:
        donated = (0,) if self._donates else ()
        shardings = list(self._shardings)
        if self._graphdef is not None:  # The step may change the type or metadata of a variable.
            shardings[0] = self._new_variables.unflatten(jax.tree.leaves(shardings[0]))
        step = dumps.as_program(self._pure, "jit_step")
        return jax.jit(step, out_shardings=(tuple(shardings), None), donate_argnums=donated)

    def place_arguments(self, call: CallArguments) -> tuple[PyTree, PyTree]:
        """Returns ``(state, data)`` placed on the mesh; NNX variables come first in ``state``."""
        state, data = self._split_arguments(call)
        if self._donates:
            # The state is donated as one argument, so arrays that must survive are copied.
            retained = [as_pytree(call.modules.get(i, call.args[i])) for i in self._not_donated]
            state = copy_aliased_arrays(state, (data, retained))
        state = jax.tree.map(
            lambda x, to: x if getattr(x, "sharding", None) == to else put_local_shards(x, to),
            state,
            self._shardings,
        )
        return state, tuple(map(_place_data, data, self._data_shardings, self._keeps_sharding))

    def _split_arguments(self, call: CallArguments) -> tuple[PyTree, PyTree]:
        """Returns ``(state, data)``, where ``data`` has None in place of each state argument."""
        data = tuple(None if i in self._returned else x for i, x in enumerate(call.args))
        returned = tuple(call.args[i] for i in self._returned)
        return (call.variables, *returned) if call.modules else returned, data

    def _merge_arguments(self, state: PyTree, data: PyTree) -> tuple[PyTree, PyTree]:
        """Reverses :meth:`_split_arguments`, and returns ``(NNX variables, args)``."""
        variables, *state_args = state if self._graphdef is not None else ((), *state)
        state_by_index = dict(zip(self._returned, state_args, strict=True))
        return variables, tuple(state_by_index.get(i, x) for i, x in enumerate(data))

    def assemble_result(self, call: CallArguments, state: Sequence[Any], others: PyTree) -> Any:
        """Updates the NNX objects, and rebuilds the return value from the results of ``run``."""
        returned = list(state)
        if call.modules:
            self._pure_step.update_modules(call, returned.pop(0))
        outputs = list(others)
        for position, value in sorted(zip(self._returned.values(), returned, strict=True)):
            outputs.insert(position, value)
        return self._pure_step.assemble_result(call, outputs)

    def _pure(self, state: PyTree, data: PyTree) -> tuple[PyTree, PyTree]:
        """Computes ``(new state, other outputs)``; this is the function that is jitted."""
        variables, outputs = self._trace(*self._merge_arguments(state, data))
        returned = tuple(outputs[position] for position in self._returned.values())
        positions = set(self._returned.values())
        others = tuple(x for position, x in enumerate(outputs) if position not in positions)
        state = returned if self._graphdef is None else (variables, *returned)
        return state, self._apply_annotations(others)

    def _apply_annotations(self, outputs: PyTree) -> PyTree:
        """Shards annotated outputs that are not state, such as a model that the step creates."""
        mesh = self._settings.mesh
        leaves, treedef = jax.tree.flatten(outputs)
        reader = AnnotationReader(outputs, mesh, self._settings.rules)
        for index, spec in reader.read_result_specs().items():
            if explicit.is_explicit_mesh_set():
                leaves[index] = jax.sharding.reshard(leaves[index], spec)
            else:
                sharding = NamedSharding(mesh, spec)
                leaves[index] = jax.lax.with_sharding_constraint(leaves[index], sharding)
        return jax.tree.unflatten(treedef, leaves)

    def _trace(self, *arrays: PyTree) -> tuple[PyTree, Any]:
        """Maps ``(variables, args)`` to ``(new variables, outputs)``, on Auto or Explicit axes."""
        settings = self._settings

        def on_explicit_axes(*arrays: PyTree) -> Any:
            self.is_explicit = True
            layouts = [
                jax.tree.map(lambda x, to=spec: to if x == P(settings.batch) else x, self._specs)
                for spec in explicit.candidate_batch_specs(entry_to_axes(settings.batch))
            ]
            call = functools.partial(
                explicit.call_on_explicit_axes, self._call, settings.given_mesh, arrays
            )
            # The last resort replicates all arguments, which avoids ambiguous shardings in a step
            # where only the constants have Explicit axes.
            return explicit.try_layouts(call, [*layouts, P()])

        with_workarounds = functools.partial(
            call_with_workarounds, mesh=settings.mesh, batch_axes=entry_to_axes(settings.batch)
        )
        rewrite = with_workarounds if self._activation_pass is None else self._activation_pass.call
        on_auto_axes = functools.partial(self._call_with_pass, rewrite, self._call)
        return explicit.call_with_explicit_fallback(
            lambda: call_in_mesh(on_auto_axes, settings.mesh, *arrays),
            lambda: self._call_with_pass(with_workarounds, on_explicit_axes, *arrays),
        )

    def _call_with_pass(
        self, rewrite: Callable[..., Any], function: Callable[..., Any], *arrays: PyTree
    ) -> tuple[PyTree, Any]:
        """Calls ``function(*arrays)`` through ``rewrite``, such as ``ActivationSharder.call``."""
        if self.jitted is None:  # the first trace, which only finds the state
            return function(*arrays)
        leaves, treedef = jax.tree.flatten(arrays)

        def call(weights: list[Any], batch: list[Any]) -> tuple[PyTree, Any]:
            weight_leaves, batch_leaves = iter(weights), iter(batch)
            joined = [
                next(batch_leaves if is_batch else weight_leaves) for is_batch in self._is_batch
            ]
            return function(*jax.tree.unflatten(treedef, joined))

        weights, batch = _partition_leaves(leaves, self._is_batch)
        return rewrite(call, weights, batch, specs=self._weight_specs, sample_dims=self._batch_dims)

    def _call(self, *arrays: PyTree) -> tuple[PyTree, Any]:
        """Calls the function under the sharding rules, and returns ``(variables, outputs)``."""
        with use_rules(self._settings.mesh, self._settings.rules):
            return self._pure_step(*arrays)


def _flag_batch_sharded(
    data: PyTree, dims: Sequence[int | None], mesh: Mesh, settings: JitSettings
) -> PyTree:
    """Returns ``data`` with True for each leaf whose batch dim is sharded over the batch axes."""
    batch_sharding = NamedSharding(mesh, P(settings.batch))

    def is_split(x: jax.Array, dim: int | None) -> bool:
        if dim is None:
            return False
        actual = NamedSharding(mesh, P(*explicit.get_array_spec(x)[dim : dim + 1]))
        return actual.is_equivalent_to(batch_sharding, ndim=1)

    leaves, treedef = jax.tree.flatten(data)
    return jax.tree.unflatten(treedef, map(is_split, leaves, dims))


def _partition_leaves(leaves: list[Any], flags: list[bool]) -> tuple[list[Any], list[Any]]:
    """Returns ``(leaves whose flag is False, leaves whose flag is True)``."""
    pairs = list(zip(leaves, flags, strict=True))
    return [x for x, flag in pairs if not flag], [x for x, flag in pairs if flag]


def _state_shardings(state: PyTree, mesh: Mesh, make_specs: Callable[[], PyTree]) -> PyTree:
    """Returns the state's shardings: placed leaves keep theirs, others follow specs or rules."""
    leaves, treedef = jax.tree.flatten(state)
    # One sharded leaf shows that the replicated ones were left so on purpose.
    is_sharded = any(is_on_mesh(x, mesh) and not x.sharding.is_fully_replicated for x in leaves)
    keeps = [is_on_mesh(x, mesh) if is_sharded else is_placed(x, mesh) for x in leaves]
    if all(keeps):
        return jax.tree.map(lambda x: x.sharding, state)
    layout = make_specs()
    shardings = (
        x.sharding if keep else NamedSharding(mesh, spec)
        for x, keep, spec in zip(leaves, keeps, broadcast_specs(layout, state), strict=True)
    )
    return jax.tree.unflatten(treedef, shardings)


def _batch_shardings(
    name: str, data: PyTree, dims: Sequence[int | None], mesh: Mesh, settings: JitSettings
) -> PyTree:
    """Returns shardings that split the batch dim of each leaf, if the batch axes divide it."""
    notes: list[Note] = []
    shardings = []
    for (path, x), dim in zip(leaves_with_paths({name: data}), dims, strict=True):
        spec = sample_spec(dim, settings.batch)
        leaf_notes = None if is_placed(x, mesh) and not is_global(x) else notes
        spec = fit_spec(f"jit_step: {path}", get_leaf_shape(x), spec, mesh, "replicate", leaf_notes)
        shardings.append(NamedSharding(mesh, spec))
    log_notes(notes)
    return jax.tree.unflatten(jax.tree.structure(data), shardings)


def _place_data(
    data: PyTree, shardings: PyTree, keeps_sharding: Callable[[Any, Mesh], bool]
) -> PyTree:
    return jax.tree.map(
        lambda x, to: x if keeps_sharding(x, to.mesh) else put_local_shards(x, to), data, shardings
    )


def _exceeds_memory(jitted: Any, args: PyTree, mesh: Mesh) -> bool:
    """Checks whether the call nearly fills device memory; False on CPUs, which report no limit."""
    limit = _memory_limit(mesh)
    if not limit:
        return False
    compiled = jitted.lower(*args).compile()
    with skipped_if_unreadable("jit_step assumes that two copies of the state fit in memory"):
        return peak_bytes(compiled) > 0.75 * limit  # the rest is for the program's other arrays
    return False


def _memory_limit(mesh: Mesh) -> int:
    """Returns the bytes of memory per device, or 0 if they are unknown."""
    try:
        return (mesh.local_devices[0].memory_stats() or {}).get("bytes_limit", 0)
    except (IndexError, jax.errors.JaxRuntimeError):  # compile-only devices
        return 0
