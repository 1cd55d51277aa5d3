"""Decides whether a step without gradients reads a copy of the weights, and lays that copy out.

A step gets a copy if it reads the weights in a loop or carries a cache, or if casting and gathering
them would take longer than its matmuls. Other steps, such as most evaluations, read them in place.

The step's own mesh has the same devices as the home mesh, in the same order.
"""

import dataclasses
import functools
from collections.abc import Mapping, Sequence
from typing import Any

import jax
from jax.sharding import AxisType, Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from jdml.compiler.analysis.graph import DataflowGraph, GraphArray
from jdml.compiler.analysis.trace import build_graph, mark_arguments
from jdml.compiler.costs.chips.device_memory import MemoryBudget
from jdml.compiler.costs.compiled.program import count_device_bytes
from jdml.compiler.costs.layout import AXES, BASIC_AXES
from jdml.compiler.costs.schedule.rates import COLLECTIVE_SECONDS, LAUNCH_SECONDS, Rates
from jdml.compiler.gradient_passes.auto_sharding.experts import EXPERT
from jdml.compiler.planning.budget import compute_available_budget
from jdml.compiler.planning.loop.measure import FATAL_ERRORS, measure
from jdml.compiler.planning.loop.single import UNLIMITED
from jdml.compiler.planning.reading import (
    ASSUMED_ITERATIONS,
    ReadingLayout,
    add_model_axes,
    lay_out_for_reading,
    list_reading_meshes,
    rereads_weights,
)
from jdml.compiler.step_plan import Decision
from jdml.custom_step.reading.copy import WeightCopy, separate_weight_work
from jdml.custom_step.reading.roles import find_caches, find_model_leaves, find_resting_leaves
from jdml.custom_step.signature import ProgramSignature
from jdml.custom_step.specs import choose_batch_specs
from jdml.runtime.wording import summarize_error
from jdml.sharding.mesh import SEQ
from jdml.sharding.trees.divisibility import count_shards
from jdml.tracing.trace_cache import has_mesh_in_types
from jdml.tracing.walk import get_aval, walk_equations

_MIN_SHARE_TO_KEEP = 0.02
"""A copy that takes less of the step's time is made in each call, and so holds no memory after."""

_MIN_SECONDS_TO_COPY = 1e-3
"""A step without a loop or a cache gets no copy if gathering its weights takes less time."""

_MIN_BYTES_TO_COPY = 2**25
"""Smaller weights are not worth estimating that time."""

_REASON = "the fastest for reading the weights"


def plan_reading(
    in_place: ProgramSignature, leaves: Sequence[Any], shardings: Sequence[NamedSharding | None]
) -> ProgramSignature:
    """Returns the best plan for a step without gradients. Every process must call this.

    Args:
      in_place: The plan that reads the weights where they are. It is the last of the result's
        ``fallbacks``, unless it is the result itself.
      leaves: The step's arrays, which are not deducted from the memory budget.
      shardings: The current sharding of each leaf that is on a mesh.
    """
    if not may_gain_from_copy(in_place):
        return in_place
    try:
        planner = _CopyPlanner(in_place, shardings)
        worthwhile = planner.list_worthwhile_plans()
    except FATAL_ERRORS:
        raise
    except Exception as error:  # jdml has chosen this rewrite, so it must not end the program.
        return _with_note(in_place, f"planning a copy has failed ({summarize_error(error)})")
    if not worthwhile:
        return in_place
    options = in_place.layout.analysis.step.options
    budget = UNLIMITED
    if options.limits_memory:
        budget = compute_available_budget(options, list(in_place.mesh.value.devices.flat), leaves)
    fitting = [plan for plan in worthwhile if _count_argument_bytes(plan) < budget.usable]
    if not fitting:
        return _with_note(in_place, "there is no room for a copy")
    # If the fastest does not fit when it is compiled, the smallest is tried next.
    tried = dict.fromkeys([fitting[0], min(fitting, key=_count_argument_bytes)])
    choices = [functools.partial(_measure_copy, plan, budget) for plan in tried]
    last_resort = functools.partial(_with_note, in_place, "with a copy, it does not fit or compile")
    failure = ""
    while choices:
        try:
            best = choices.pop(0)()
        except _UnusableCopyError as error:
            failure = f"the program that would copy them {error}"
        else:
            return dataclasses.replace(best, fallbacks=(*choices, last_resort))
    return _with_note(in_place, failure)


def _with_note(in_place: ProgramSignature, reason: str) -> ProgramSignature:
    """Adds the message that a step gets no copy, although that would be faster."""
    layout = in_place.layout
    note = f"{layout.analysis.step.name} reads the weights in place, which is slower: {reason}"
    return dataclasses.replace(
        in_place, layout=dataclasses.replace(layout, notes=[*layout.notes, note])
    )


class _UnusableCopyError(ValueError):
    """The program that makes a copy fails to compile, or does not fit."""


def _measure_copy(plan: ProgramSignature, budget: MemoryBudget) -> ProgramSignature:
    """Compiles the program that makes a plan's copy, and gives the plan its estimated time."""
    copy = plan.copy
    assert copy is not None
    if not copy.computed:
        copy.seconds = 0.0
        return plan
    options = plan.layout.analysis.step.options
    program: Any = copy.program
    measurement = measure(lambda: program, copy.home, options, budget.limit, True).measurement
    # All other arguments of the step are in memory too.
    arguments = [x for index, x in enumerate(plan.abstract_leaves) if index not in program.sources]
    free_bytes = budget.usable - count_device_bytes(arguments)
    if not measurement.has_compiled or measurement.peak_bytes > free_bytes:
        raise _UnusableCopyError(measurement.describe())
    copy.seconds = measurement.seconds
    return plan


def may_gain_from_copy(signature: ProgramSignature) -> bool:
    """Rules out most steps without tracing anything, and those whose layouts the user has given."""
    analysis = signature.layout.analysis
    step = analysis.step
    if analysis.is_training or signature.workers or not analysis.outer_contractions:
        return False
    if step.options.has_pins or step.options.rules is not None:
        return False
    if step.tracer.needs_explicit_axes or signature.user_mesh.axes_without_role:
        return False
    weights = [index for index in find_model_leaves(analysis) if not analysis.is_small(index)]
    if analysis.weights.isdisjoint(weights):
        return False
    is_large = analysis.count_bytes(weights) >= _MIN_BYTES_TO_COPY
    if is_large or find_caches(analysis):
        return True
    return rereads_weights(
        analysis.build_marked_graph(sorted(analysis.weights), ASSUMED_ITERATIONS)
    )


def _count_argument_bytes(signature: ProgramSignature) -> int:
    assert signature.copy is not None
    return count_device_bytes(signature.abstract_leaves) + signature.copy.num_bytes


class _CopyPlanner:
    """Makes the plans in which one step reads a copy of its resting leaves."""

    def __init__(
        self, in_place: ProgramSignature, shardings: Sequence[NamedSharding | None]
    ) -> None:
        self._in_place = in_place
        self._analysis = analysis = in_place.layout.analysis
        options = analysis.step.options
        self._is_mesh_open = options.mesh is None and not in_place.sets_mesh
        self._chip = options.topology(list(in_place.mesh.value.devices.flat)).chip
        self._caches = frozenset(find_caches(analysis))
        resting = find_resting_leaves(analysis, shardings)
        self._resting = self._place_at_home({index: shardings[index] for index in resting})
        self._home = self._resting[resting[0]].sharding.mesh
        self._work = separate_weight_work(analysis.trace.jaxpr, analysis, resting)
        self._others = sorted(set(range(len(analysis.leaves))).difference(resting))
        self._graph, self._arrays = self._build_graph()
        self._has_loop = rereads_weights(self._graph)

    def list_worthwhile_plans(self) -> list[ProgramSignature]:
        """Returns the plans that should beat reading the weights in place, the fastest first."""
        layouts = self._list_layouts()
        plans = list(map(self._plan, layouts))
        copies = [plan.copy for plan in plans if plan.copy]
        if self._caches:
            return plans
        if not copies[0].computed:
            return []
        if self._has_loop:
            return plans
        # In place, the step would hide the gathers behind its matmuls, as far as these last.
        gather_seconds = max(map(self._estimate_seconds, copies))
        if gather_seconds < _MIN_SECONDS_TO_COPY:
            return []
        pairs = zip(plans, layouts, strict=True)
        return [plan for plan, layout in pairs if layout.seconds <= gather_seconds]

    def _list_layouts(self) -> list[ReadingLayout]:
        """Returns a layout for each mesh that the step may take, the fastest first."""
        meshes = [dict(self._in_place.mesh.value.shape)]
        if self._may_change_mesh:
            meshes = list_reading_meshes(self._home.shape)
        batch_size = self._analysis.batch_size
        layouts = (lay_out_for_reading(self._graph, x, self._chip, batch_size) for x in meshes)
        return sorted(layouts, key=lambda layout: layout.seconds)

    def _plan(self, layout: ReadingLayout) -> ProgramSignature:
        """Returns the plan in which the step reads a copy with this layout."""
        mesh = self._choose_mesh(layout.sizes)
        prepared = []
        for variable, spec in zip(self._work.prepared, layout.specs, strict=True):
            aval = get_aval(variable)
            abstract = jax.ShapeDtypeStruct(aval.shape, aval.dtype, weak_type=aval.weak_type)
            prepared.append(abstract.update(sharding=NamedSharding(mesh.value, spec)))
        if mesh.value == self._home and self._is_ready_to_read():
            prepared = [self._resting[leaf] for leaf in self._work.unchanged.values()]
        options = self._analysis.step.options
        copy = WeightCopy(self._work, self._resting, prepared, self._caches, options)
        is_cheap = self._estimate_seconds(copy) < _MIN_SHARE_TO_KEEP * layout.seconds
        # A Ref changes while its array stays the same object, so its copy could be out of date.
        has_refs = not set(copy.sources).isdisjoint(self._analysis.step.pure.ref_leaves)
        copy.is_kept = not (has_refs or (self._has_loop and is_cheap))
        specs = self._choose_specs(layout, mesh.value, copy)
        placement = dataclasses.replace(self._in_place.layout, mesh=mesh, specs=specs)
        return dataclasses.replace(self._in_place, layout=placement, copy=copy)

    def _place_at_home(
        self, shardings: dict[int, NamedSharding | None]
    ) -> dict[int, jax.ShapeDtypeStruct]:
        """Returns the resting leaves' types on their own mesh, if the step's devices form that."""
        planned = {index: self._in_place.abstract_leaves[index] for index in shardings}
        meshes: set[Any] = {sharding and sharding.mesh for sharding in shardings.values()}
        home = meshes.pop()
        if meshes or home is None:
            return planned
        devices = list(home.devices.flat)
        own_devices = list(self._in_place.mesh.value.devices.flat)
        if devices != own_devices and not (self._is_mesh_open and {*devices} == {*own_devices}):
            return planned
        specs = {index: sharding.spec for index, sharding in shardings.items() if sharding}
        return {i: x.update(sharding=NamedSharding(home, specs[i])) for i, x in planned.items()}

    def _build_graph(self) -> tuple[DataflowGraph, dict[int, GraphArray]]:
        """Returns the graph of the step on its prepared arrays, and the other leaves in it."""
        types = self._analysis.trace.jaxpr.in_avals
        prepared = [variable.aval for variable in self._work.prepared]
        jaxpr = jax.make_jaxpr(self._work.finish)(prepared, {i: types[i] for i in self._others})
        graph = build_graph(jaxpr, while_iterations=ASSUMED_ITERATIONS)
        graph.has_gradients = True  # So no collectives are added for a backward pass.
        arrays = dict(zip(self._others, graph.scope.arguments[len(prepared) :], strict=True))
        batch = {arrays[i]: arrays[i].dims[dim] for i, dim in self._analysis.batch_dims.items()}
        mark_arguments(graph, list(graph.scope.arguments[: len(prepared)]), batch)
        return graph, arrays

    @functools.cached_property
    def _may_change_mesh(self) -> bool:
        """Whether neither the user, nor the step's code or its new state, needs the given mesh."""
        layout = self._in_place.layout
        if not self._is_mesh_open or layout.result_specs:
            return False
        analysis = self._analysis
        own_state = analysis.changed_leaves - self._caches - analysis.batch_dims.keys()
        if any(any(layout.specs[index]) for index in own_state):
            return False
        graph = self._graph
        if graph.constraints or graph.num_shard_maps:
            return False
        return not any(map(has_mesh_in_types, walk_equations(graph.jaxpr)))

    def _choose_mesh(self, sizes: Mapping[str, int]) -> Decision[Mesh]:
        current = self._in_place.mesh
        if not self._may_change_mesh:
            return current
        mesh = self._home
        # Without weights on it, `fsdp` works like `data`.
        if any(sizes.get(axis, 1) != mesh.shape.get(axis, 1) for axis in ("stage", SEQ, "model")):
            axes = tuple(axis for axis in AXES if axis in BASIC_AXES or sizes.get(axis, 1) > 1)
            devices = mesh.devices.reshape([sizes.get(axis, 1) for axis in axes])
            mesh = Mesh(devices, axes, axis_types=(AxisType.Auto,) * len(axes))
        return current if mesh == current.value else Decision(mesh, "jdml", _REASON)

    def _is_ready_to_read(self) -> bool:
        """Checks whether the step needs the weights as they are, and none has to be gathered."""
        if len(self._work.unchanged) < len(self._work.prepared):
            return False
        specs = [tuple(self._resting[leaf].sharding.spec) for leaf in self._work.unchanged.values()]
        axes = set(jax.tree.leaves(specs)) - {"model", EXPERT}
        return count_shards(axes, self._home) == 1

    def _choose_specs(self, layout: ReadingLayout, mesh: Mesh, copy: WeightCopy) -> list[P]:
        """Returns the spec of each leaf on the step's mesh; for a resting one, that of its copy."""
        leaves = self._analysis.leaves
        batch_specs = choose_batch_specs(self._analysis, mesh)
        specs = list(self._in_place.layout.specs)
        if mesh != self._in_place.mesh.value:
            specs = [batch_specs.get(index, P()) for index in range(len(leaves))]
        for index in self._caches:
            spec = batch_specs.get(index, P())
            specs[index] = add_model_axes(spec, self._arrays[index], layout.placement)
        for prepared, sources in zip(copy.prepared, self._work.sources, strict=True):
            for index in sources:
                if leaves[index].shape == prepared.shape:
                    specs[index] = prepared.sharding.spec
        return specs

    def _estimate_seconds(self, copy: WeightCopy) -> float:
        """Estimates the time to make a copy: a kernel for each array, and its collective."""
        rates = Rates(self._chip)
        seconds = 0.0
        for index in copy.computed:
            sources = [self._resting[leaf] for leaf in self._work.sources[index]]
            copy_bytes = count_device_bytes(copy.prepared[index])
            seconds += LAUNCH_SECONDS + (count_device_bytes(sources) + copy_bytes) / rates.memory
            if not all(source.sharding.is_fully_replicated for source in sources):
                is_in_node = self._home.size <= self._chip.group
                link = rates.within_node if is_in_node else rates.between_nodes
                seconds += COLLECTIVE_SECONDS + copy_bytes / link
        return seconds
