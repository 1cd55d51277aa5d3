"""The inputs and outputs of a ``jdml.jit`` program: their types, shardings and donation."""

import dataclasses
import functools
from collections.abc import Callable, Sequence
from typing import Any

import jax
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from jdml.compiler.step_plan import Decision
from jdml.custom_step.layout import StepPlacement, find_retyped_weight
from jdml.custom_step.reading.copy import WeightCopy
from jdml.custom_step.tasks import list_updated_leaves
from jdml.custom_step.trace_reuse import TraceReuse
from jdml.custom_step.workers.mapping import WorkerMapping
from jdml.sharding.mesh import WORKERS
from jdml.sharding.user_mesh.caller import choose_result_mesh
from jdml.sharding.user_mesh.roles import UserMesh, rename_spec
from jdml.step.layout.offload import HOST, fetch_from_host


@dataclasses.dataclass(frozen=True, eq=False)
class ProgramSignature:
    """The inputs and outputs of a step's program, which no memory policy changes.

    Attributes:
      layout: The plan of the step, or with ``workers`` that of one worker.
      types: The global type of each leaf.
      workers: The map over the workers, if there are any.
      sets_mesh: Whether the model is traced with a current mesh, for its own constraints.
      splits_inner_batch: Whether the micro-batches of a step without gradients divide the input of
        its first layer, instead of its arguments.
      traces: Shares the trace of a step without workers among its programs.
      reading, num_readings: Which of the ways to tell the batch from other data was taken.
      copy: The copy of the weights that a step without gradients reads, if any. The program takes
        its arrays after the leaves.
      fallbacks: Return the plans to try if this one does not fit; the last has no copy.
    """

    layout: StepPlacement
    types: Sequence[jax.ShapeDtypeStruct]
    workers: WorkerMapping | None
    sets_mesh: bool
    splits_inner_batch: bool = False
    traces: TraceReuse | None = None
    reading: int = 0
    num_readings: int = 1
    copy: WeightCopy | None = None
    fallbacks: tuple[Callable[[], ProgramSignature], ...] = ()

    @property
    def forward_batch_size(self) -> int:
        """The number of examples that the micro-batches of a step without gradients divide."""
        analysis = self.layout.analysis
        return analysis.inner_batch_size if self.splits_inner_batch else analysis.batch_size

    @property
    def mesh(self) -> Decision[Mesh]:
        """The mesh of the whole step."""
        return (self.workers or self.layout).mesh

    @functools.cached_property
    def user_mesh(self) -> UserMesh:
        """Pairs the mesh with the user's view of it, which may have other axis names and types."""
        step = self.layout.analysis.step
        user = step.tracer.user or UserMesh(self.mesh.value, self.mesh.value)
        needs_types = step.tracer.needs_explicit_axes or step.options.has_pins
        # Explicit axes stay, unless they have jdml's names and a weight's type would change.
        # Programs for those names rely on getting planned layouts with Auto axes.
        keeps_types = step.has_explicit_arguments and (
            user.is_renamed or not find_retyped_weight(self.layout, user)
        )
        return choose_result_mesh(user, needs_types or keeps_types)

    @property
    def batch_dims(self) -> dict[int, int]:
        """Leaf index → batch dim, for the leaves of the global batch."""
        return dict(self.workers.split_dims) if self.workers else self.layout.analysis.batch_dims

    @functools.cached_property
    def shardings(self) -> list[NamedSharding]:
        """The sharding of each leaf, with its kind of memory."""
        if self.workers:
            shardings = list(map(self.workers.get_sharding, range(len(self.types))))
        else:
            shardings = [NamedSharding(self.mesh.value, spec) for spec in self.layout.specs]
        for index in self.layout.offloaded:
            shardings[index] = shardings[index].with_memory_kind(HOST)
        for index, leaf in self.copy.resting.items() if self.copy else ():
            shardings[index] = leaf.sharding
        return shardings

    @functools.cached_property
    def abstract_leaves(self) -> list[jax.ShapeDtypeStruct]:
        """The type of each leaf, with its sharding."""
        return [x.update(sharding=s) for x, s in zip(self.types, self.shardings, strict=True)]

    @property
    def abstract_inputs(self) -> list[jax.ShapeDtypeStruct]:
        """The types of the leaves, and then those of the copy's arrays."""
        copies = [self.copy.prepared[index] for index in self.copy.passed] if self.copy else []
        return self.abstract_leaves + copies

    @functools.cached_property
    def donated(self) -> list[int]:
        """The leaves whose memory the program reuses."""
        analysis = self.layout.analysis
        updated = (i for i in list_updated_leaves(analysis) if self._keeps_type(i))
        return [i for i in updated if analysis.step.infos[i].is_donated]

    @functools.cached_property
    def retained(self) -> list[int]:
        """The leaves that are not donated."""
        return sorted(set(range(len(self.types))) - set(self.donated))

    @functools.cached_property
    def result_shardings(self) -> dict[int, NamedSharding | None]:
        """Result index → sharding, or None if XLA chooses. Reused leaves are not returned."""
        analysis = self.layout.analysis
        chosen = {}
        for result, spec in self.layout.result_specs.items():
            if self.workers:
                spec = P(WORKERS, *spec)
            chosen[result] = NamedSharding(self.mesh.value, spec)
        for leaf, result in analysis.successors.items():
            if self._keeps_type(leaf):
                chosen[result] = self.shardings[leaf]
        for result, spec in analysis.trace.pinned_results.items():
            spec = rename_spec(spec, self.user_mesh.planner_names)
            chosen[result] = NamedSharding(self.mesh.value, spec)
        results = range(len(analysis.graph.results))
        return {j: chosen.get(j) for j in results if j not in analysis.reused}

    def group_leaves(self, leaves: Sequence[Any]) -> tuple[list[Any], list[Any]]:
        """Returns the program's two arguments: the donated leaves, and the others with any copy."""
        retained = [leaves[i] for i in self.retained]
        return [leaves[i] for i in self.donated], [*retained, *leaves[len(self.types) :]]

    def ungroup_leaves(self, donated: list[Any], retained: list[Any]) -> list[Any]:
        """Reverses :meth:`group_leaves`."""
        by_index = dict(zip(self.donated + self.retained, donated + retained, strict=False))
        return [by_index[index] for index in sorted(by_index)] + retained[len(self.retained) :]

    def fetch_from_host(self, inputs: list[Any]) -> list[Any]:
        """Brings the offloaded leaves among a program's traced inputs to the devices."""
        return fetch_from_host(inputs, [abstract.sharding for abstract in self.abstract_inputs])

    def _keeps_type(self, index: int) -> bool:
        """Checks that the successor of a leaf does not gain a worker dim."""
        return self.workers is None or index in self.workers.stacked
