"""The compiled program of a ``jit_step`` for one structure of arguments and its shardings."""

import dataclasses
import functools
import itertools
import logging
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import jax
from flax import nnx
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from jdml._internals.errors import Failure, unbound_axis
from jdml._typing import PyTree
from jdml.runtime import order
from jdml.runtime.warn import log_once_per_job, warn_once_per_job
from jdml.sharding import explicit
from jdml.sharding.auto.sequence_dims import SEQ
from jdml.sharding.auto.step import ActivationPass
from jdml.sharding.auto.unused_axes import (
    explain_unused_axis,
    find_non_sharding_axes,
    find_unreferenced_axes,
)
from jdml.sharding.constrain import call_in_mesh, use_rules
from jdml.sharding.divisibility import (
    Note,
    count_shards,
    entry_to_axes,
    fit_spec,
    get_leaf_shape,
    log_notes,
)
from jdml.sharding.gathered import warn_of_unused_codec
from jdml.sharding.host_arrays import (
    is_global,
    is_on_mesh,
    is_placed,
    put_local_shards,
    spans_all_processes,
)
from jdml.sharding.host_batches import HostBatch
from jdml.sharding.host_weights import check_same_program
from jdml.sharding.jit_arguments import (
    CallArguments,
    copy_aliased_arrays,
    could_be_batch,
    find_read_only_weights,
    find_returned_state,
    find_unsafe_to_donate,
    get_argument_sample_dims,
    parameter_positions,
    unwrap_static,
    wrap_static,
)
from jdml.sharding.paths import as_pytree, broadcast_specs, holds_modules, leaves_with_paths
from jdml.sharding.rules import Axis, Rules
from jdml.sharding.samples import sample_spec
from jdml.sharding.spec_trees import extend_specs_to_state
from jdml.sharding.specs import specs
from jdml.sharding.xla_workarounds.rewrite import call_with_workarounds
from jdml.tracing.walk import walk_equations

_log = logging.getLogger("jdml.sharding")


@dataclasses.dataclass(eq=False, repr=False)
class JitSettings:
    """The arguments of ``jit_step``.

    ``given_mesh`` has the user's axis types. ``donated`` has the positions and names of the
    arguments to which ``donate`` is limited, if there are any.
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

    Attributes:
      is_explicit: whether the arguments came with Explicit axes, or the function needs them.
      weights: the numbers of the arguments that are state, or weights that are only read.
    """

    def __init__(self, step: JitSettings, call: CallArguments, is_explicit: bool) -> None:
        self._graphdef, self._module_indices = call.graphdef, tuple(call.modules)
        self._settings, self._names, self._keywords = step, call.names, call.keywords
        self._result_graph: Any = None
        self._activation_pass: ActivationPass | None = None
        self._was_called = self._was_traced = False
        self.jitted: Any = None
        self.is_explicit = is_explicit
        self._specs = jax.tree.map(explicit.get_array_spec, (call.variables, call.args))
        _, outputs = jax.eval_shape(self._trace, call.variables, call.args)
        self._returned = find_returned_state(call.args, outputs)
        self._not_donated = find_unsafe_to_donate(call.args, self._returned)
        if step.donated:
            donated = call.select_indices(step.donated, parameter_positions(step.function))
            self._not_donated = [i for i in (*call.modules, *self._returned) if i not in donated]
        read_only = find_read_only_weights(call.args, self._returned)
        self._read_only = [i for i in read_only if call.names[i] not in step.sample_dims]
        self.weight_indices = [*self._returned, *self._read_only]

    def prepare(self, call: CallArguments, mesh: Mesh) -> None:
        """Chooses the shardings and builds ``jitted``, unless that has been done."""
        if self.jitted is not None:
            return
        step, weights = self._settings, self._read_only
        state, data = self._split_arguments(call)
        self._shardings = _state_shardings(state, mesh, step)
        self._sample_dims = get_argument_sample_dims(call.names, data, step.sample_dims)
        self._data_shardings = [
            _data_shardings(name, x, self._sample_dims[i], i in weights, mesh, step)
            for i, (name, x) in enumerate(zip(call.names, data, strict=True))
        ]
        # Parameters that are only read, as in an evaluation, keep their replicated leaves too.
        self._keeps_sharding = [is_placed if could_be_batch(x) else is_on_mesh for x in data]
        self._donates = bool(step.donate)
        state, data = self.place_arguments(call)
        self._specs = jax.tree.map(explicit.get_array_spec, self._merge_arguments(state, data))
        flags = self._batch_flags(data, weights, mesh)
        dims = zip(jax.tree.leaves(flags), itertools.chain(*self._sample_dims), strict=True)
        self._batch_dims = [dim for is_batch, dim in dims if is_batch]
        self._is_batch = jax.tree.leaves(
            self._merge_arguments(jax.tree.map(lambda _: False, state), flags)
        )
        self._weight_specs = _partition_leaves(jax.tree.leaves(self._specs), self._is_batch)[0]
        # Plain data parallelism has no conflict between the axes of weights and of activations.
        is_sharded = any(count_shards(x, mesh) > 1 for spec in self._weight_specs for x in spec)
        if is_sharded or mesh.shape.get(SEQ, 1) > 1:
            self._activation_pass = ActivationPass(
                step.mesh,
                entry_to_axes(step.batch),
                step.rules,
                step.constrain_activations,
                only_for_positions=not is_sharded,
            )
        self.jitted = self._jit()
        if step.donate is None and _exceeds_memory(self.jitted, (state, data), mesh):
            log_once_per_job(
                _log,
                "jit_step: two copies of the state do not fit in a device's memory, so each step "
                "deletes the old arrays. Copy those that you keep (jnp.copy), and pass "
                "donate=True.",
            )
            self._donates = True
            self.jitted = self._jit()
        self._warn_of_unused_axes(state, data)
        if step.rules is not None and (codec := step.rules.fsdp_codec) is not None:
            warn_of_unused_codec("jit_step", codec, mesh, self.jitted.trace(state, data).jaxpr)

    def _warn_of_unused_axes(self, *arguments: PyTree) -> None:
        """A batch that its own axes do not divide has been logged when it was placed."""
        mesh, batch_axes = self._settings.mesh, entry_to_axes(self._settings.batch)
        # Under another transformation the shardings of the arguments are unknown.
        is_traced = any(isinstance(x, jax.core.Tracer) for x in jax.tree.leaves(arguments))
        if is_traced or not (left := find_non_sharding_axes(mesh, batch_axes, arguments)):
            return
        jaxpr = self.jitted.trace(*arguments).jaxpr  # the call reuses this trace
        for axis in find_unreferenced_axes(left, walk_equations(jaxpr)):
            about = explain_unused_axis(mesh, axis, f"batch={(*batch_axes, axis)}")
            warn_once_per_job(
                f"jit_step: nothing is sharded over mesh axis {axis!r} of size {mesh.shape[axis]}: "
                f"no argument, no constraint in the function. {about}"
            )

    def _batch_flags(self, data: PyTree, weights: Sequence[int], mesh: Mesh) -> list[PyTree]:
        """True for each leaf of the placed data that holds samples; a teacher's weights do not."""
        step = self._settings
        split = [
            _flag_batch_sharded(*pair, mesh, step)
            for pair in zip(data, self._sample_dims, strict=True)
        ]
        others = [i for i, x in enumerate(split) if i not in weights and any(jax.tree.leaves(x))]
        batches = [
            i for i in others if could_be_batch(data[i]) or self._names[i] in step.sample_dims
        ]
        # Leaves with different first dims may be weights too, but a batch comes after those.
        batches = batches or others[-1:]
        return [
            x if i in batches else jax.tree.map(lambda _: False, x) for i, x in enumerate(split)
        ]

    def run(self, state: PyTree, data: PyTree) -> tuple[PyTree, PyTree]:
        """Calls the compiled function; the first call checks its traffic, and the other hosts."""
        has_hosts = spans_all_processes(self._settings.mesh)
        if not self._was_called and (has_hosts or self._activation_pass is not None):
            self._was_called = True
            if not any(isinstance(x, jax.core.Tracer) for x in jax.tree.leaves((state, data))):
                traced = self.jitted.trace(state, data)  # the call reuses trace and program
                if has_hosts:
                    check_same_program("jit_step", traced.lower())
                if self._activation_pass is not None:
                    self._activation_pass.check(lambda: traced.lower().compile())
        if has_hosts:
            order.count_step("a call of jit_step")
        return self.jitted(state, data)

    def _jit(self) -> Any:
        donated = (0,) if self._donates else ()
        return jax.jit(
            self._pure_step, out_shardings=(self._shardings, None), donate_argnums=donated
        )

    def place_arguments(self, call: CallArguments) -> tuple[PyTree, PyTree]:
        """``(state, data)`` on the mesh; state begins with the variables of modules."""
        state, data = self._split_arguments(call)
        if self._donates:
            # The program takes the state as one argument, so it gets a copy of what must stay.
            kept = [as_pytree(call.modules.get(i, call.args[i])) for i in self._not_donated]
            state = copy_aliased_arrays(state, (data, kept))
        state = jax.tree.map(
            lambda x, to: x if getattr(x, "sharding", None) == to else put_local_shards(x, to),
            state,
            self._shardings,
        )
        return state, tuple(map(_place_data, data, self._data_shardings, self._keeps_sharding))

    def _split_arguments(self, call: CallArguments) -> tuple[PyTree, PyTree]:
        data = tuple(None if i in self._returned else x for i, x in enumerate(call.args))
        returned = tuple(call.args[i] for i in self._returned)
        return (call.variables, *returned) if call.modules else returned, data

    def _merge_arguments(self, state: PyTree, data: PyTree) -> tuple[PyTree, PyTree]:
        """``(variables, args)``, the inverse of ``_divided``."""
        variables, *given = state if self._graphdef is not None else ((), *state)
        known = dict(zip(self._returned, given, strict=True))
        return variables, tuple(known.get(i, x) for i, x in enumerate(data))

    def assemble_result(self, call: CallArguments, returned: Sequence[Any], others: PyTree) -> Any:
        """Reassembles the return value of the function."""
        if self._result_graph is not None:
            others = nnx.merge(self._result_graph, others)
        outputs = list(others)
        for place, value in sorted(zip(self._returned.values(), returned, strict=True)):
            outputs.insert(place, value)
        outputs = unwrap_static(outputs)
        for place, number in self._returned_modules.items():
            outputs[place] = call.modules[number]
        return outputs[0] if self._has_single_output else tuple(outputs)

    def _pure_step(self, state: PyTree, data: PyTree) -> tuple[PyTree, PyTree]:
        variables, outputs = self._trace(*self._merge_arguments(state, data))
        returned = tuple(outputs[place] for place in self._returned.values())
        places = set(self._returned.values())
        others = tuple(x for place, x in enumerate(outputs) if place not in places)
        state = returned if self._graphdef is None else (variables, *returned)
        if not holds_modules(others):
            return state, others
        self._result_graph, found = nnx.split(others)
        return state, found

    def _trace(self, *arrays: PyTree) -> tuple[PyTree, Any]:
        """``(new variables, outputs)`` of ``(variables, args)``, on either kind of axes."""
        step = self._settings

        def on_explicit_axes(*arrays: PyTree) -> Any:
            self.is_explicit = True
            layouts = [
                jax.tree.map(lambda x, to=spec: to if x == P(step.batch) else x, self._specs)
                for spec in explicit.candidate_batch_specs(entry_to_axes(step.batch))
            ]
            call = functools.partial(
                explicit.call_on_explicit_axes, self._call, step.given_mesh, arrays
            )
            # Without any layout, nothing is ambiguous in a step that only has Explicit constants.
            return explicit.try_layouts(call, [*layouts, P()])

        guard = functools.partial(
            call_with_workarounds, mesh=step.mesh, batch_axes=entry_to_axes(step.batch)
        )
        rewrite = guard if self._activation_pass is None else self._activation_pass.call
        on_auto_axes = functools.partial(self._call_with_pass, rewrite, self._call)
        return explicit.call_with_explicit_fallback(
            lambda: call_in_mesh(on_auto_axes, step.mesh, *arrays),
            lambda: self._call_with_pass(guard, on_explicit_axes, *arrays),
        )

    def _call_with_pass(
        self, rewrite: Callable[..., Any], function: Callable[..., Any], *arrays: PyTree
    ) -> tuple[PyTree, Any]:
        """``function(*arrays)`` by way of a pass that is called like ``ActivationPass.call``."""
        if self.jitted is None:  # the first trace, which only finds the state
            return function(*arrays)
        leaves, treedef = jax.tree.flatten(arrays)

        def call(weights: list[Any], batch: list[Any]) -> tuple[PyTree, Any]:
            parts = iter(weights), iter(batch)
            joined = [next(parts[flag]) for flag in self._is_batch]
            return function(*jax.tree.unflatten(treedef, joined))

        weights, batch = _partition_leaves(leaves, self._is_batch)
        return rewrite(call, weights, batch, specs=self._weight_specs, sample_dims=self._batch_dims)

    def _call(self, *arrays: PyTree) -> tuple[PyTree, Any]:
        # Unwrapping also copies the containers, which a trace that fails may have changed.
        variables, args = unwrap_static(arrays)
        modules = nnx.merge(self._graphdef, variables) if self._graphdef is not None else ()
        by_number = dict(zip(self._module_indices, modules, strict=True))
        outputs = self._call_function([by_number.get(i, x) for i, x in enumerate(args)])
        self._has_single_output = type(outputs) is not tuple
        outputs = (outputs,) if self._has_single_output else outputs
        # As under nnx.jit, an argument that is returned is the caller's object, and not a copy.
        numbers = {id(x): number for number, x in by_number.items()}
        self._returned_modules = {
            place: numbers[id(x)] for place, x in enumerate(outputs) if id(x) in numbers
        }
        outputs = tuple(None if id(x) in numbers else wrap_static(x) for x in outputs)
        if not self._was_traced:
            _warn_of_lost_updates(self._names, arrays[1], args, (outputs, modules))
            self._was_traced = True
        if self._graphdef is None:
            return (), outputs
        after = nnx.state(modules)
        before = {path for path, _ in leaves_with_paths(variables)}
        changed = before ^ {path for path, _ in leaves_with_paths(after)}
        if changed:
            raise ValueError(
                f"jit_step: the function adds or removes variables of its arguments "
                f"({', '.join(sorted(changed)[:4])}); pop them before it returns, or add them first"
            )
        return after, outputs

    def _call_function(self, args: list[Any]) -> Any:
        num_positional = len(args) - len(self._keywords)
        kwargs = dict(zip(self._keywords, args[num_positional:], strict=True))
        try:
            with use_rules(self._settings.mesh, self._settings.rules):
                return self._settings.function(*args[:num_positional], **kwargs)
        except NameError as error:
            if (axis := unbound_axis(error)) is None:
                raise
            raise ValueError(
                f"jit_step: the function has a collective over the axis {axis!r}, as under pmap, "
                "but here it gets the whole batch, so its means and sums are complete. Remove its "
                "pmean and psum, the axis_name of its layers, and pmap's device dim from the state "
                "(replicate), the batch (shard) and the keys."
            ) from error
        except ValueError as error:
            if not Failure.TRACED_STATIC_ARGUMENT.matches(error):
                raise
            raise ValueError(
                "jit_step: the function has a jit with static arguments, but got them traced. "
                "Pass its static_argnums or static_argnames to jit_step too."
            ) from error


def _warn_of_lost_updates(names: Sequence[str], old: PyTree, new: PyTree, results: PyTree) -> None:
    """Variables outside a module, as in an ``nnx.State``, only change by being returned."""
    known = set(map(id, jax.tree.leaves((old, results))))
    named = dict(zip(names, new, strict=True))
    for path, x in leaves_with_paths(named, is_leaf=lambda x: isinstance(x, nnx.Variable)):
        if isinstance(x, nnx.Variable) and not known.issuperset(map(id, jax.tree.leaves(x))):
            log_once_per_job(
                _log,
                "jit_step: the function changes %r in place, and the change is lost. Return the "
                "argument, or pass its module.",
                path,
            )
            return


def _flag_batch_sharded(
    data: PyTree, dims: Sequence[int | None], mesh: Mesh, step: JitSettings
) -> PyTree:
    """True for each leaf of a placed argument whose samples lie on the batch's axes."""
    samples = NamedSharding(mesh, P(step.batch))

    def is_split(x: jax.Array, dim: int | None) -> bool:
        if dim is None:
            return False
        found = NamedSharding(mesh, P(*explicit.get_array_spec(x)[dim : dim + 1]))
        return found.is_equivalent_to(samples, ndim=1)

    leaves, treedef = jax.tree.flatten(data)
    return jax.tree.unflatten(treedef, map(is_split, leaves, dims))


def _partition_leaves(leaves: list[Any], flags: list[bool]) -> tuple[list[Any], list[Any]]:
    """The leaves without their flag, and those with it."""
    pairs = list(zip(leaves, flags, strict=True))
    return [x for x, flag in pairs if not flag], [x for x, flag in pairs if flag]


def _state_shardings(state: PyTree, mesh: Mesh, step: JitSettings) -> PyTree:
    """The shardings of placed leaves, and those of the specs or the rules for the others."""
    leaves, treedef = jax.tree.flatten(state)
    # One sharded leaf shows that the replicated ones were left so on purpose.
    is_sharded = any(is_on_mesh(x, mesh) and not x.sharding.is_fully_replicated for x in leaves)
    keeps = [is_on_mesh(x, mesh) if is_sharded else is_placed(x, mesh) for x in leaves]
    if all(keeps):
        return jax.tree.map(lambda x: x.sharding, state)
    if step.param_specs is None:
        layout = specs(state, mesh, step.rules)
    else:
        layout = extend_specs_to_state(state, step.param_specs)
    shardings = (
        x.sharding if keep else NamedSharding(mesh, spec)
        for x, keep, spec in zip(leaves, keeps, broadcast_specs(layout, state), strict=True)
    )
    return jax.tree.unflatten(treedef, shardings)


def _data_shardings(
    name: str,
    data: PyTree,
    dims: Sequence[int | None],
    is_weights: bool,
    mesh: Mesh,
    step: JitSettings,
) -> PyTree:
    """Where an argument that does not come back goes, unless it is on the mesh already."""
    if is_weights:
        try:
            return _state_shardings(data, mesh, step)
        except ValueError as error:  # the rules may be those of another model
            log_once_per_job(
                _log, "jit_step: %s is sharded along dim 0, because of: %s", name, error
            )
    notes: list[Note] = []
    shardings = []
    for (path, x), dim in zip(leaves_with_paths({name: data}), dims, strict=True):
        spec = sample_spec(dim, step.batch)
        noted = None if is_placed(x, mesh) and not is_global(x) else notes
        spec = fit_spec(f"jit_step: {path}", get_leaf_shape(x), spec, mesh, "replicate", noted)
        shardings.append(NamedSharding(mesh, spec))
    log_notes(notes)
    return jax.tree.unflatten(jax.tree.structure(data), shardings)


def _place_data(data: PyTree, shardings: PyTree, stays: Callable[[Any, Mesh], bool]) -> PyTree:
    return jax.tree.map(
        lambda x, to: x if stays(x, to.mesh) else put_local_shards(x, to), data, shardings
    )


def _exceeds_memory(jitted: Any, args: PyTree, mesh: Mesh) -> bool:
    """Whether the compiled call nearly fills a device; False on CPUs, which report no limit."""
    limit = _memory_limit(mesh)
    memory = jitted.lower(*args).compile().memory_analysis() if limit else None
    if memory is None:
        return False
    needed = memory.argument_size_in_bytes + memory.output_size_in_bytes + memory.temp_size_in_bytes
    return needed > 0.75 * limit  # the rest is for the program's other arrays


def _memory_limit(mesh: Mesh) -> int:
    return (mesh.local_devices[0].memory_stats() or {}).get("bytes_limit", 0)
