"""Builds the program of a ``jit_step`` call, with the shardings that the user has chosen.

Its only rewrites are sharding constraints on activations, and workarounds for XLA's partitioner.

A *leaf* is an array among the flattened arguments, and a *result* one among the flattened outputs.
Both are identified by their indices.
"""

import dataclasses
import functools
from collections.abc import Sequence
from typing import Any

import jax
from jax.sharding import NamedSharding

from jdml._typing import PyTree
from jdml.compiler.drivers.activations import ActivationSharder
from jdml.compiler.step_plan import Decision, MemoryPolicy
from jdml.compiler.xla_options import CompilerOptions
from jdml.custom_step.jit_step.shardings import choose_shardings
from jdml.custom_step.jit_step.state import ManualStep
from jdml.custom_step.layout import StepPlacement
from jdml.custom_step.outer_code.sites import MergedSites
from jdml.custom_step.planner import analyze_global_step
from jdml.custom_step.program import CustomProgram, ProgramSignature
from jdml.custom_step.specs import choose_result_specs
from jdml.custom_step.stored_plans import make_plan_store
from jdml.custom_step.tasks import list_updated_leaves
from jdml.custom_step.trace_reuse import TraceReuse
from jdml.sharding.trees.divisibility import count_shards
from jdml.step.calls.function import number_leaves
from jdml.tracing.interpret import evaluate


@dataclasses.dataclass(frozen=True, kw_only=True, eq=False)
class ManualSignature(ProgramSignature):
    """The inputs and outputs of the program.

    Attributes:
      leaf_shardings: The sharding of each leaf.
      returned: Maps the position of a state argument to that of the output with its new value.
      donates_state: Whether all state is donated that can be, and not only the named arguments.
    """

    step: ManualStep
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


def lay_out(step: ManualStep, leaves: Sequence[Any]) -> ManualSignature:
    """Traces the step, and applies the user's specs to it. Every process must call this."""
    mesh = Decision(step.mesh, "user", "")
    types, analysis = analyze_global_step(step, leaves, mesh, None)
    state = step.list_state(analysis)
    returned = step.match_outputs(analysis.trace, {step.infos[index].argument for index in state})
    shardings = choose_shardings(step, analysis, leaves, state, returned)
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


class ManualProgram(CustomProgram):
    """The jitted step, without the micro-batches, kernels and XLA options of ``jdml.jit``."""

    def __init__(self, signature: ManualSignature) -> None:
        super().__init__(signature, MemoryPolicy())
        options = signature.step.options
        self.xla_options = CompilerOptions(None, self.mesh)
        self._output_tree = signature.output_tree
        # The pass for activations takes all leaves besides the batch for weights.
        self._weight_specs = dict(enumerate(signature.layout.specs))
        for index in signature.batch_dims:
            del self._weight_specs[index]
        # Plain data parallelism has no conflict between the axes of weights and of activations.
        weight_axes = jax.tree.leaves(list(map(tuple, self._weight_specs.values())))
        self._activations = ActivationSharder(
            self.mesh,
            options.batch_axes,
            options.rules,
            options.constrain_activations,
            only_if_needed=count_shards(set(weight_axes), self.mesh) == 1,
        )

    def lower_with_output_tree(self) -> jax.stages.Lowered:
        """Lowers the step with the outputs ``(new state, other outputs)``, instead of a list."""
        lowered = self.lower()
        lowered.out_tree = jax.tree.structure(self._output_tree)
        return lowered

    def check_traffic(self) -> bool:
        """Reports excessive communication; returns True if a complete check has found none."""
        self.xla_options.check_hosts("jit_step", self.lower)
        _ = self.traced  # Tracing runs `_activations`, whose findings the check reads.
        return self._activations.check(lambda: self.lower().compile())

    def _compute_results(self, leaves: list[Any]) -> dict[int, Any]:
        assert self.signature.traces is not None
        jaxpr = self.signature.traces.get(leaves, self.trace_step)

        def step(weights: dict[int, Any], batch: dict[int, Any]) -> list[Any]:
            by_index = weights | batch
            return evaluate(jaxpr, [by_index[index] for index in range(len(leaves))])

        batch_dims = dict(sorted(self.signature.batch_dims.items()))
        results = self._activations.call(
            step,
            {index: leaves[index] for index in self._weight_specs},
            {index: leaves[index] for index in batch_dims},
            specs=list(self._weight_specs.values()),
            sample_dims=list(batch_dims.values()),
        )
        return dict(enumerate(results))
