"""Gives each array of a ``jit_step`` call its sharding. The first source that applies wins:

1. the sharding that the array already has on the mesh;
2. for state and weights, the user's specs or rules;
3. for examples, the batch axes;
4. the sharding of a weight with which the step combines the array elementwise;
5. replication.
"""

import dataclasses
import functools
import logging
from collections.abc import Collection, Sequence
from typing import Any

import jax
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from jdml._typing import PyTree
from jdml.compiler.step_plan import Decision
from jdml.custom_step.analysis.roles import StepAnalysis
from jdml.custom_step.jit_step.roles import ManuallyShardedStep
from jdml.custom_step.layout import StepPlacement
from jdml.custom_step.outer_code.sites import MergedSites
from jdml.custom_step.planner import analyze_global_step
from jdml.custom_step.signature import ProgramSignature
from jdml.custom_step.specs import choose_result_specs, get_mesh_sharding
from jdml.custom_step.stored_plans import make_plan_store
from jdml.custom_step.tasks import list_updated_leaves
from jdml.custom_step.trace_reuse import TraceReuse
from jdml.runtime.warn import log_once_per_job
from jdml.sharding.batches.samples import sample_spec
from jdml.sharding.multihost.arrays import is_on_mesh
from jdml.sharding.paths import broadcast_specs
from jdml.sharding.rules import axes_to_entry
from jdml.sharding.specs import specs as specs_by_rules
from jdml.sharding.trees.divisibility import Note, fit_spec, log_notes
from jdml.sharding.trees.state_specs import extend_specs_to_arguments
from jdml.sharding.user_mesh.caller import get_callers_context
from jdml.step.capture.function import number_leaves
from jdml.tracing.components import group_by

_log = logging.getLogger("jdml.sharding")


@dataclasses.dataclass(frozen=True, kw_only=True, eq=False)
class ManualSignature(ProgramSignature):
    """The inputs and outputs of a program with the user's shardings.

    Attributes:
      leaf_shardings: The sharding of each leaf.
      returned: Maps the position of a state argument to that of the output with its new value.
      donates_state: Whether all state is donated that can be, and not only the named arguments.
    """

    step: ManuallyShardedStep
    leaf_shardings: list[NamedSharding]
    returned: dict[int, int]
    donates_state: bool

    @functools.cached_property
    def shardings(self) -> list[NamedSharding]:
        return self.leaf_shardings

    @functools.cached_property
    def donated(self) -> list[int]:
        analysis = self.layout.analysis
        wanted = {index for index, info in enumerate(self.step.infos) if info.is_donated}
        if self.donates_state:
            wanted.update(self.step.list_donatable(analysis.trace, self.returned))
        return sorted(wanted.intersection(list_updated_leaves(analysis)) - self.batch_dims.keys())

    @functools.cached_property
    def output_tree(self) -> PyTree:
        """``(new state, other outputs)`` as result indices; None stands for an unchanged leaf."""
        analysis = self.layout.analysis
        variables, outputs = jax.tree.map(
            lambda result: None if result in analysis.reused else result,
            number_leaves(analysis.trace.results),
        )
        state = [variables] if self.step.num_variables else []
        state += [outputs[position] for position in self.returned.values()]
        others = [x for position, x in enumerate(outputs) if position not in self.returned.values()]
        return tuple(state), tuple(others)

    @functools.cached_property
    def result_shardings(self) -> dict[int, NamedSharding | None]:
        analysis = self.layout.analysis
        chosen = super().result_shardings
        for leaf in analysis.successors.keys() & self.batch_dims.keys():
            chosen[analysis.successors[leaf]] = None  # The step's own constraints decide.
        _, args = self.step.structure.unflatten(self.shardings)
        _, outputs = number_leaves(analysis.trace.results)
        for argument, position in self.returned.items():
            results = jax.tree.leaves(outputs[position])
            chosen.update(zip(results, jax.tree.leaves(args[argument]), strict=True))
        return {result: chosen[result] for result in jax.tree.leaves(self.output_tree)}


def make_signature(step: ManuallyShardedStep, leaves: Sequence[Any]) -> ManualSignature:
    """Traces the step, and applies the user's specs to it. Every process must call this."""
    mesh = Decision(step.mesh, "user", "")
    types, analysis = analyze_global_step(step, leaves, mesh, None)
    state = step.list_state(analysis)
    returned = step.match_outputs(analysis.trace, {step.infos[index].argument for index in state})
    shardings = _choose_shardings(step, analysis, leaves, state, returned)
    specs = [sharding.spec for sharding in shardings]
    result_specs, _ = choose_result_specs(analysis, step.mesh)
    store = make_plan_store(analysis, step.options)
    # The two empty lists are the planned losses and the planner's messages: there are none.
    return ManualSignature(
        StepPlacement(analysis, mesh, specs, result_specs, [], MergedSites(analysis), [], store),
        types,
        workers=None,
        sets_mesh=True,
        traces=TraceReuse(analysis, types, had_mesh=True),
        step=step,
        leaf_shardings=shardings,
        returned=returned,
        donates_state=bool(step.options.donates_state),
    )


def _choose_shardings(
    step: ManuallyShardedStep,
    analysis: StepAnalysis,
    leaves: Sequence[Any],
    state: Collection[int],
    returned: Collection[int],
) -> list[NamedSharding]:
    """Returns the sharding of each leaf.

    Args:
      step: The step.
      analysis: The roles of its leaves.
      leaves: The arrays of the call.
      state: The leaves of the arguments that hold state or weights.
      returned: The positions of those arguments for which the step returns a new value.
    """
    mesh = step.mesh
    # What the step only reads may be another network, so it is matched with the specs separately.
    updated = {*range(step.num_variables), *step.list_leaves(returned)}.intersection(state)
    read_only = group_by(sorted(set(state) - updated), lambda index: step.infos[index].argument)

    kept = _find_placed(leaves, set(range(len(leaves))).difference(state), mesh)
    kept |= _find_placed(leaves, updated, mesh, keeps_replicated_parts=True)
    specs = {} if updated <= kept.keys() else _apply_specs(step, analysis, sorted(updated), state)
    for indices in read_only.values():
        kept |= {i: get_mesh_sharding(leaves[i]) for i in indices if is_on_mesh(leaves[i], mesh)}
        try:
            if not kept.keys() >= set(indices):
                specs |= _apply_specs(step, analysis, indices, state)
        except ValueError as error:
            name = step.infos[indices[0]].path.partition("/")[0]
            log_once_per_job(_log, "jit_step: %s is replicated, because of: %s", name, error)
    specs |= _split_batch(step, analysis, skip=kept)

    chosen = {index: NamedSharding(mesh, spec) for index, spec in specs.items()} | kept
    keys = list(map(analysis.get_dims_key, analysis.leaves))
    # Arrays that the step combines elementwise have the same key.
    by_key = {keys[index]: chosen[index] for index in sorted(updated)}
    replicated = NamedSharding(mesh, P())
    return [chosen.get(index, by_key.get(key, replicated)) for index, key in enumerate(keys)]


def _find_placed(
    leaves: Sequence[Any],
    indices: Collection[int],
    mesh: Mesh,
    keeps_replicated_parts: bool = False,
) -> dict[int, Any]:
    """Returns leaf index → sharding, for the leaves that the user has put on the mesh on purpose.

    Under ``jax.set_mesh`` every new array is replicated on the mesh, so that is no sign of purpose,
    unless ``keeps_replicated_parts`` is set and another of these leaves is sharded.
    """
    on_mesh = {i: get_mesh_sharding(leaves[i]) for i in indices if is_on_mesh(leaves[i], mesh)}
    sharded = {i: x for i, x in on_mesh.items() if x and not x.is_fully_replicated}
    if get_callers_context().abstract.empty or (sharded and keeps_replicated_parts):
        return on_mesh
    return sharded


def _apply_specs(
    step: ManuallyShardedStep,
    analysis: StepAnalysis,
    indices: Sequence[int],
    state: Collection[int],
) -> dict[int, P]:
    """Returns leaf index → spec by the user's specs or rules, for ``indices`` within ``state``."""
    options = step.options
    shapes = [jax.ShapeDtypeStruct(leaf.shape, leaf.dtype) for leaf in analysis.leaves]
    selected = set(indices)
    masked = [shape if index in selected else None for index, shape in enumerate(shapes)]
    variables, args = step.structure.unflatten(masked)
    tree = tuple(filter(jax.tree.leaves, (variables, *args)))
    if len(tree) == 1 and not jax.tree.leaves(variables):
        (tree,) = tree  # The user's paths begin inside the argument.
    paths = [info.path for info in step.infos]
    if options.param_specs is None:
        specs = specs_by_rules(tree, step.mesh, options.rules)
    else:
        in_order = sorted(state, key=lambda index: (step.infos[index].argument, index))
        by_path = {paths[index]: shapes[index] for index in in_order}
        selected_paths = [paths[index] for index in indices]
        specs = extend_specs_to_arguments(tree, selected_paths, by_path, options.param_specs)
    checked = {}
    for index, spec in zip(indices, broadcast_specs(specs, tree), strict=True):
        checked[index] = fit_spec(f"jit_step: {paths[index]}", shapes[index].shape, spec, step.mesh)
    return checked


def _split_batch(
    step: ManuallyShardedStep, analysis: StepAnalysis, skip: Collection[int]
) -> dict[int, P]:
    """Returns specs that split the examples of each leaf of the batch, if the axes divide them."""
    notes: list[Note] = []
    specs = {}
    for index, dim in analysis.batch_dims.items():
        if index not in skip:
            name = f"jit_step: {step.infos[index].path}"
            spec = sample_spec(dim, axes_to_entry(step.options.batch_axes))
            shape = analysis.leaves[index].shape
            specs[index] = fit_spec(name, shape, spec, step.mesh, "replicate", notes)
    log_notes(notes)
    return specs
