"""Evaluates a jaxpr with the regions of its matrix operations divided among the devices."""

import collections
import dataclasses
import functools
import math
from collections.abc import Callable, Collection, Hashable, Iterator, Sequence
from typing import Any

import jax
from jax.extend.core import Jaxpr, JaxprEqn, Var
from jax.sharding import Mesh
from jax.sharding import PartitionSpec as P

from jdml.compiler.analysis.trace import build_graph
from jdml.compiler.gradient_passes.xla_workarounds.manual_ops import layout_to_spec
from jdml.compiler.gradient_passes.xla_workarounds.rewrite import get_sharding_axis_sizes
from jdml.compiler.gradient_passes.xla_workarounds.sharding_estimate import (
    AxesPerDim,
    ShardingEstimate,
)
from jdml.compiler.step_passes.whole_matrices.assignment import StackedArray, assign_matrices
from jdml.compiler.step_passes.whole_matrices.distributed import DistributedRegions
from jdml.compiler.step_passes.whole_matrices.operations import (
    estimate_costs,
    has_batched_operations,
)
from jdml.compiler.step_passes.whole_matrices.regions import MatrixRegion, RegionFinder
from jdml.compiler.step_passes.whole_matrices.stack_dims import (
    SingleMatrixProgram,
    StackDims,
    reduce_to_single_matrix,
)
from jdml.sharding.user_mesh.explicit import is_explicit_mesh_set
from jdml.tracing.inlining import InlinedJaxpr
from jdml.tracing.interpret import (
    bind_with_bodies,
    evaluate,
    is_plain_call,
    read_values,
    run_equations,
    use_source_info,
)
from jdml.tracing.primitives import CUSTOM_DERIVATIVES, OpKind, get_op_kind, get_primitive_name
from jdml.tracing.signature import dataflow_signature, equation_signature
from jdml.tracing.walk import Atom, get_bodies, get_dtype, get_scan_counts, get_shape


def can_distribute_matrices(mesh: Mesh) -> bool:
    """Checks whether XLA partitions the code that is being traced."""
    return bool(get_sharding_axis_sizes(mesh)) and not is_explicit_mesh_set()


@dataclasses.dataclass(frozen=True)
class WholeMatrixPass:
    """The pass that the package's docstring describes.

    Attributes:
      mesh: The mesh that the jaxpr runs on. Axes that are already manual are not used.
      operations: The optimizer's matrix operations, and the equations that enclose them.
      slow_axes: The axes along which replicas repeat their work rather than communicate.
      wrap: Transforms the function of arrays that replaces a region, to hide it from later passes.
    """

    mesh: Mesh
    operations: Collection[JaxprEqn]
    slow_axes: Collection[str] = ()
    wrap: Callable[[Callable[..., list[Any]]], Callable[..., list[Any]]] = lambda function: function

    def evaluate(self, jaxpr: Jaxpr, specs: Sequence[P | None], *arguments: Any) -> list[Any]:
        """Evaluates a jaxpr that will not be differentiated. An unknown spec is None."""
        if not any(x in self.operations for x in jaxpr.eqns):
            return evaluate(jaxpr, arguments)
        return _RegionEvaluator(self, jaxpr, specs, arguments).run()


class _RegionEvaluator:
    """One evaluation of a jaxpr, or of the body of a loop or branch."""

    def __init__(
        self,
        options: WholeMatrixPass,
        jaxpr: Jaxpr,
        specs: Sequence[P | None],
        arguments: Sequence[Any],
    ) -> None:
        def should_inline(x: JaxprEqn) -> bool:
            is_call = is_plain_call(x) or get_primitive_name(x) in CUSTOM_DERIVATIVES
            return is_call and x in options.operations

        self._pass, self._sizes = options, get_sharding_axis_sizes(options.mesh)
        self._program = program = InlinedJaxpr(jaxpr, should_inline)
        self._values = program.constants | dict(zip(program.inputs, arguments, strict=True))
        self._operations = {x for x, old in program.originals.items() if old in options.operations}
        self._finder = RegionFinder(program, self._operations)
        self._single_programs: dict[Hashable, SingleMatrixProgram] = {}
        flat = jaxpr.replace(eqns=program.equations, outvars=program.outputs)
        graph = build_graph(flat)
        known = {x: s for x, s in zip(graph.scope.arguments, specs, strict=True) if s is not None}
        graph.weights = list(known)
        # No axis is a model axis, so that a weight's sharding does not spread to Gram matrices.
        self._estimate = ShardingEstimate(
            graph, list(known.values()), self._sizes, batch_axes=tuple(self._sizes)
        )

    def run(self) -> list[Any]:
        """Returns the jaxpr's results."""
        replaced: set[JaxprEqn] = set()
        for phase in self._finder.list_phases():
            self._run_ordinary([x for x in phase.equations if x not in replaced])
            for regions in self._group_regions(phase.cores):
                if self._distribute(regions):
                    replaced.update(x for region in regions for x in region.equations)
            for core in phase.cores:
                self._run_ordinary([x for x in core.equations if x not in replaced])
        return read_values(self._values, self._program.outputs)

    def _run_ordinary(self, equations: Sequence[JaxprEqn]) -> None:
        run_equations(equations, self._values, self._enter_bodies)

    def _enter_bodies(self, equation: JaxprEqn, operands: list[Any]) -> list[Any] | None:
        """Applies the pass inside a branch or loop, such as that of ``optax.MultiSteps``."""
        kind, params = get_op_kind(equation), equation.params
        if equation not in self._operations or params.get("branches_platforms"):
            return None
        layouts = list(map(self._get_layout, equation.invars))
        if kind is OpKind.COND:
            layouts = layouts[1:]
        elif kind is OpKind.SCAN:
            start = sum(get_scan_counts(equation))
            layouts[start:] = [x[1:] for x in layouts[start:]]
        else:
            return None
        specs = [layout_to_spec(x) if any(x) else None for x in layouts]
        bodies = [
            functools.partial(self._pass.evaluate, x.jaxpr, specs) for x in get_bodies(equation)
        ]
        with use_source_info(equation):
            return bind_with_bodies(equation, bodies, operands)

    def _group_regions(self, cores: Sequence[MatrixRegion]) -> Iterator[list[MatrixRegion]]:
        """Yields the regions of independent cores, in groups that are computed as one stack."""
        identical = collections.defaultdict(list)
        for core in cores:
            # The extension can hide a stack dim, as when it cuts a matrix into blocks.
            candidates = self._finder.extend(core), core
            region = max(candidates, key=lambda x: self._get_single_program(x).num_matrices)
            layouts = map(self._get_layout, (*region.inputs, *region.outputs))
            identical[_get_signature(region), *layouts].append(region)
        num_devices = math.prod(self._sizes.values())
        for regions in identical.values():
            # A stack only needs a matrix for each device. A larger one would take more memory.
            size = max(1, num_devices // self._get_single_program(regions[0]).num_matrices)
            yield from (regions[i : i + size] for i in range(0, len(regions), size))

    def _get_single_program(self, region: MatrixRegion) -> SingleMatrixProgram:
        def run(*inputs: Any) -> list[Any]:
            values = dict(zip(region.inputs, inputs, strict=True))
            return read_values(run_equations(region.equations, values), region.outputs)

        if (key := _get_signature(region)) not in self._single_programs:
            jaxpr = jax.make_jaxpr(run)(*(x.aval for x in region.inputs))
            self._single_programs[key] = reduce_to_single_matrix(jaxpr)
        return self._single_programs[key]

    def _distribute(self, regions: Sequence[MatrixRegion]) -> bool:
        """Computes identical regions on whole matrices, or returns False if that gains nothing."""
        first, mesh = regions[0], self._pass.mesh
        single = self._get_single_program(first)
        stack_shape = (len(regions), *single.stack_shape)
        # A stack that could not be split must not end up on a single device.
        if math.prod(stack_shape) == 1 or has_batched_operations(single.jaxpr):
            return False
        inputs = list(map(self._describe, first.inputs, single.input_dims))
        outputs = list(map(self._describe, first.outputs, single.output_dims))
        usable_axes = tuple(axis for axis in self._sizes if axis not in self._pass.slow_axes)
        costs = estimate_costs(single.jaxpr)
        assignment = assign_matrices(stack_shape, inputs, outputs, costs, mesh, usable_axes)
        if assignment is None:
            return False
        stacked = DistributedRegions(regions, single, inputs, outputs, assignment, mesh)
        with use_source_info(first.equations[-1]):
            results = self._pass.wrap(stacked.run)(*read_values(self._values, stacked.operands))
        self._values.update(zip(stacked.results, results, strict=True))
        return True

    def _get_layout(self, x: Atom) -> AxesPerDim:
        array = self._estimate.graph.array_by_var.get(x) if isinstance(x, Var) else None
        return ((),) * len(get_shape(x)) if array is None else self._estimate.get_layout(array)

    def _describe(self, x: Var, stack_dims: StackDims) -> StackedArray:
        shape, layout = get_shape(x), self._get_layout(x)
        matrix_dims = [dim for dim in range(len(shape)) if dim not in stack_dims]
        return StackedArray(
            # The first stack dim, which lists the regions, is not sharded.
            stack_layout=((), *(() if dim is None else layout[dim] for dim in stack_dims)),
            matrix_layout=tuple(layout[dim] for dim in matrix_dims),
            matrix_size=math.prod(shape[dim] for dim in matrix_dims),
            itemsize=get_dtype(x).itemsize,
        )


def _get_signature(region: MatrixRegion) -> Hashable:
    return *(x.aval for x in region.inputs), dataflow_signature(*region, equation_signature)
