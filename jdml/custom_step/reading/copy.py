"""The copy of the weights that a step reads, and the program that makes it.

In place of the resting leaves, the step reads *prepared* arrays (see ``WeightWork``): the casts of
weights, other results of weights alone, and the unchanged weights that it still needs.
"""

import contextlib
import dataclasses
import functools
from collections.abc import Collection, Hashable, Iterator, Sequence
from typing import Any

import jax
from jax.extend.core import Jaxpr
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from jdml._internals.meshes import relabel_array
from jdml.compiler.costs.compiled.program import count_device_bytes
from jdml.compiler.drivers.activations import call_with_workarounds
from jdml.compiler.loss_passes.precision import apply_precision
from jdml.compiler.loss_passes.weight_work import WeightWork
from jdml.compiler.options import PlanOptions
from jdml.compiler.planning.planned_step import get_compile_context, get_compiler_options
from jdml.compiler.step_plan import MemoryPolicy
from jdml.compiler.xla_options import CompilerOptions
from jdml.custom_step.analysis.roles import StepAnalysis
from jdml.sharding.mesh import get_batch_axes
from jdml.sharding.platforms import platform
from jdml.sharding.trees.divisibility import count_shards, entry_to_axes
from jdml.step.build.quiet import without_nan_checks


def separate_weight_work(
    jaxpr: Jaxpr, analysis: StepAnalysis, resting: Collection[int]
) -> WeightWork:
    """Applies ``precision=`` to a trace of the step, and splits off the work on resting leaves.

    The rest of the step lacks the results that are resting leaves; see :func:`list_new_results`.
    """
    if precision := analysis.step.options.precision:
        jaxpr = apply_precision(jaxpr, analysis.weight_flags, precision)
    results = [jaxpr.outvars[index] for index in list_new_results(analysis, resting)]
    return WeightWork(jaxpr.replace(outvars=results), dict.fromkeys(resting, 1))


def list_new_results(analysis: StepAnalysis, resting: Collection[int]) -> list[int]:
    """Returns the indices of the results that are not resting leaves, as NNX's parameters are."""
    results = range(len(analysis.graph.results))
    return [index for index in results if analysis.forwarded.get(index) not in resting]


@dataclasses.dataclass(eq=False)
class WeightCopy:
    """How a step gets its prepared arrays.

    Attributes:
      work: The step, split into the preparation and the rest.
      resting: Leaf index → type, with the sharding on the home mesh.
      prepared: The type of each prepared array, with its sharding on the step's mesh.
      caches: The leaves that hold the state of the examples.
      options: The options of the step.
      is_kept: Whether the copy stays in memory for the next call.
      seconds: The estimated time of the program that makes it, if the devices have an estimate.
    """

    work: WeightWork
    resting: dict[int, jax.ShapeDtypeStruct]
    prepared: list[jax.ShapeDtypeStruct]
    caches: frozenset[int]
    options: PlanOptions
    is_kept: bool = False
    seconds: float | None = None

    @functools.cached_property
    def in_place(self) -> dict[int, int]:
        """Index in ``prepared`` → leaf, for the weights whose shards are where they are needed."""
        found = {}
        for index, leaf in self.work.unchanged.items():
            wanted = self.prepared[index]
            if self.resting[leaf].sharding.is_equivalent_to(wanted.sharding, wanted.ndim):
                found[index] = leaf
        return found

    @functools.cached_property
    def computed(self) -> list[int]:
        """The indices in ``prepared`` of the arrays that take new memory."""
        return [index for index in range(len(self.prepared)) if index not in self.in_place]

    @functools.cached_property
    def passed(self) -> list[int]:
        """The indices in ``prepared`` of the arrays that the step's program gets after its leaves.

        It reads the others from its leaves, because they are on its own mesh.
        """
        is_at_home = all(x.sharding.mesh == self.home for x in self.prepared)
        return self.computed if is_at_home else list(range(len(self.prepared)))

    @functools.cached_property
    def sources(self) -> list[int]:
        """The leaves that the passed arrays depend on."""
        return sorted(frozenset().union(*(self.work.sources[index] for index in self.passed)))

    @functools.cached_property
    def recipe(self) -> Hashable:
        """A key that is equal for the plans that make the same copy of the same sources."""
        return self.work.signature, tuple(self.prepared), tuple(self.passed)

    @property
    def home(self) -> Mesh:
        return next(iter(self.resting.values())).sharding.mesh

    @property
    def num_bytes(self) -> int:
        """The new memory on one device."""
        return count_device_bytes([self.prepared[index] for index in self.computed])

    @property
    def unread_bytes(self) -> int:
        """The memory of the resting leaves that the step's program does not read, on one device."""
        unread = self.resting.keys() - self.in_place.values()
        return count_device_bytes([self.resting[leaf] for leaf in unread])

    def make(self, leaves: Sequence[Any]) -> list[jax.Array]:
        """Returns the passed arrays for the step's leaves. Every process must call this."""
        arrays = {}
        if self.computed:
            arrays = dict(zip(self.computed, self.program(leaves), strict=True))
        # Simulated devices can deadlock if two programs with collectives are queued.
        if platform(self.home) == "cpu":
            jax.block_until_ready(arrays)
        for index in self.in_place.keys() & self.passed:
            leaf = leaves[self.in_place[index]]
            arrays[index] = relabel_array(leaf, self.prepared[index].sharding)
        return [arrays[index] for index in self.passed]

    def select_prepared(self, leaves: Sequence[Any], passed: Sequence[Any]) -> list[Any]:
        """Returns all prepared arrays, given the leaves and the result of :meth:`make`."""
        arrays = {index: leaves[leaf] for index, leaf in self.in_place.items()}
        arrays.update(zip(self.passed, passed, strict=True))
        return [arrays[index] for index in range(len(self.prepared))]

    @functools.cached_property
    def program(self) -> CopyProgram:
        return CopyProgram(self)


class CopyProgram:
    """The compiled program that computes the new arrays of a copy, on its home mesh.

    Attributes:
      sources: Leaf index → type, for the leaves that it reads.
      xla_options: Its options, which include none for overlap.
    """

    def __init__(self, copy: WeightCopy) -> None:
        work, computed, home = copy.work, copy.computed, copy.home
        leaves = frozenset().union(*(work.sources[index] for index in computed))
        self.sources = {leaf: copy.resting[leaf] for leaf in sorted(leaves)}
        self.caller = copy.options.caller
        self._home = home
        plain = MemoryPolicy(is_optimized=False)
        self.xla_options = CompilerOptions(
            get_compiler_options(copy.options, home, plain, ()), home
        )
        specs = [source.sharding.spec for source in self.sources.values()]

        def copy_weights(sources: dict[int, Any]) -> list[Any]:
            arrays = call_with_workarounds(
                lambda weights, batch: work.prepare(weights, computed),
                sources,
                (),
                specs=specs,
                sample_dims=(),
                mesh=home,
                batch_axes=get_batch_axes(home),
            )
            return [_move_axes(x, copy, index) for x, index in zip(arrays, computed, strict=True)]

        self._jitted = jax.jit(
            copy_weights,
            out_shardings=[copy.prepared[index].sharding for index in computed],
            compiler_options=self.xla_options.passed or None,
        )

    def lower(self) -> jax.stages.Lowered:
        with get_compile_context(self._home), self._in_isolation():
            return self._jitted.lower(self.sources)

    def __call__(self, leaves: Sequence[Any]) -> list[jax.Array]:
        with self._in_isolation():
            return self._jitted({leaf: leaves[leaf] for leaf in self.sources})

    @contextlib.contextmanager
    def _in_isolation(self) -> Iterator[None]:
        """Hides the caller's mesh, and leaves the search for NaNs to the step."""
        with jax.set_mesh(None), without_nan_checks():
            yield


def _move_axes(array: jax.Array, copy: WeightCopy, index: int) -> jax.Array:
    """Moves the axes of a weight to the dim that its copy shards, before some are gathered.

    XLA would replicate the whole array to do both at once.
    """
    target = copy.prepared[index].sharding
    dims = [dim for dim, entry in enumerate(target.spec) if entry]
    specs = [copy.resting[leaf].sharding.spec for leaf in sorted(copy.work.sources[index])]
    entries = {entry for spec in specs for entry in spec if entry}
    if len(dims) != 1 or len(entries) != 1:
        return array
    (dim,), (entry,) = dims, entries
    if array.shape[dim] % count_shards(entry_to_axes(entry), copy.home):
        return array
    spec = P(*[None] * dim, entry)
    return jax.lax.with_sharding_constraint(array, NamedSharding(copy.home, spec))
