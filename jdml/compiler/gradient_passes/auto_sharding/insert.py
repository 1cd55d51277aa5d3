"""A compiler pass that inserts sharding constraints into a jaxpr.

``activations`` and ``sequence_parallel`` decide on the constraints, and this module writes them as
equations::

    # before                  # after
    y = dot_general(x, w)     x1 = sharding_constraint(x, P("fsdp", None))
                              y1 = dot_general(x1, w)
                              y = sharding_constraint(y1, P("fsdp", None))

The pass also assigns mesh axes to custom kernel calls (``jdml.sharding.operations.kernel``). Apart
from ``expert_copies``, it changes only shardings, and the jaxpr computes the same function. It runs
after differentiation, when custom derivatives and remat policies have already been applied.
Equations that need no constraint, or that use Explicit mesh axes, get none.
"""

import functools
from collections.abc import Mapping, Sequence

from jax.extend.core import Jaxpr, JaxprEqn
from jax.sharding import AxisType, Mesh

from jdml.compiler.analysis.graph import GraphArray, GraphScope, MatmulOp
from jdml.compiler.gradient_passes.auto_sharding.activations import (
    ActivationConstraints,
    ArrayConstraints,
)
from jdml.compiler.gradient_passes.auto_sharding.constraint_writer import (
    ConstraintWriter,
    Expansion,
    trace_constraint,
)
from jdml.compiler.gradient_passes.auto_sharding.expert_copies import CopiedExperts
from jdml.compiler.gradient_passes.auto_sharding.sequence_parallel import SequenceParallelism
from jdml.sharding.operations.kernel import assign_kernel_axes
from jdml.tracing.primitives import OpKind, get_op_kind
from jdml.tracing.walk import get_aval, get_bodies, replace_body


class ConstraintInserter:
    """A jaxpr rewriter that constrains matmuls, convolutions, lookups, slices, scans, reshapes."""

    def __init__(self, specs: ActivationConstraints, mesh: Mesh) -> None:
        self._constraints = specs
        self._sequence_parallelism = SequenceParallelism(specs.placement)
        self._is_shared_buffer = specs.placement.is_shared_buffer
        self._mesh = mesh
        self._template = functools.cache(functools.partial(trace_constraint, mesh))
        nodes = specs.placement.graph.nodes
        names = ("reshape", "add", "scatter-add")
        self._nodes = {id(x.equations[-1]): x for x in nodes if x.name in names}
        self._exchanging_nodes = {id(x.equations[-1]): x for x in specs.exchanging_nodes}

    def rewrite(self, jaxpr: Jaxpr, scope: GraphScope) -> Jaxpr:
        """Returns ``jaxpr`` with constraints inserted, including in its nested jaxprs.

        ``scope`` is the part of the dataflow graph that describes ``jaxpr``. An unchanged jaxpr is
        returned as the same object, so that JAX's caches still hit.
        """
        writer = ConstraintWriter(self._template)
        for index, equation in enumerate(jaxpr.eqns):
            for body in get_bodies(equation):
                inner = scope.inner.get((index, body.name, body.branch))
                if inner and (new := self.rewrite(body.jaxpr, inner)) is not body.jaxpr:
                    equation = replace_body(equation, body._replace(jaxpr=new))
            op = scope.matmuls.get(index)
            is_kernel = get_op_kind(equation) is OpKind.KERNEL
            if op and is_kernel and (spec := self._constraints.get_kernel_spec(op)):
                positions_axis = self._constraints.get_positions_axis(op)
                equation = assign_kernel_axes(equation, self._mesh, spec, positions_axis)
            operands, results, specs = self._choose_constraints(equation, index, scope)
            # With Explicit axes the types determine the sharding, and JAX rejects constraints.
            expand = self._choose_expansion(op)
            if (specs or expand) and (
                AxisType.Explicit in get_aval(equation.outvars[0]).sharding.mesh.axis_types
            ):
                specs, expand = {}, None
            writer.add_constrained(equation, operands, results, specs, expand)
        return writer.finish(jaxpr)

    def _choose_expansion(self, op: MatmulOp | None) -> Expansion | None:
        """Returns the rewrite for a matmul whose layout no constraint can express, or None."""
        partitioning = self._constraints.partitioning
        if op is None or (copies := partitioning.get_expert_copies(op)) is None:
            return None
        layout = partitioning.get_compute_layout(op)
        in_region = set(filter(partitioning.get_region_layout, op.arrays))
        return CopiedExperts(
            partitioning.placement, op, layout, copies, in_region, self._mesh
        ).replace

    def _choose_constraints(
        self, equation: JaxprEqn, index: int, scope: GraphScope
    ) -> tuple[Mapping[int, GraphArray], Sequence[GraphArray], ArrayConstraints]:
        """Returns the operands, the results and their constraints for the equation at ``index``."""
        if op := scope.matmuls.get(index):
            specs = self._constraints.for_contraction(op)
            operands = op.operands
            # XLA partitions a scatter like the array that it updates, and would gather the buffer.
            is_exchanging = id(equation) in self._exchanging_nodes
            if 0 not in operands and (is_exchanging or any(map(self._is_shared_buffer, op.arrays))):
                operands = {0: op.result, **operands}
            return operands, [op.result], self._sequence_parallelism.gather(op.arrays, specs)
        if slice_op := scope.slices.get(index):
            specs = self._constraints.for_slice(slice_op)
            return dict(enumerate(slice_op.operands)), slice_op.results, specs
        if loop := scope.loops.get(index):
            specs = self._constraints.for_loop(loop, scope.inner[index, "jaxpr", None])
            return dict(enumerate((*loop.operands, *loop.stacked))), loop.results, specs
        specs = {}
        if node := self._exchanging_nodes.get(id(equation)):
            specs = self._constraints.for_exchange(node)
        elif (node := self._nodes.get(id(equation))) is None:
            return {}, [], {}
        if node.name == "reshape":
            specs = self._sequence_parallelism.for_reshape(node.operands[0], node.results[0], specs)
            specs = specs or self._constraints.for_reshape(node.operands[0], node.results[0])
        elif node.name == "add":
            specs = self._sequence_parallelism.for_add(node)
        elif node.name == "scatter-add":
            specs = specs or self._constraints.for_histogram(node)
        return dict(enumerate(node.operands)), node.results, specs


class PlainInserter(ConstraintInserter):
    """Constrains only the batch, and leaves all activations to XLA, as plain ``jax.jit`` does.

    Kernels still get their mesh axes, because XLA cannot partition them.
    """

    def rewrite(self, jaxpr: Jaxpr, scope: GraphScope) -> Jaxpr:
        jaxpr = super().rewrite(jaxpr, scope)
        graph = self._constraints.placement.graph
        if scope is not graph.scope or not jaxpr.eqns:
            return jaxpr
        # Beside arrays that the devices divide, others stay whole, such as a graph's odd nodes.
        num_shards = self._constraints.placement.num_batch_shards
        even = [array for array in graph.batch if not graph.is_uneven(array, num_shards)]
        writer = ConstraintWriter(self._template)
        for variable, array in zip(jaxpr.invars, scope.arguments, strict=True):
            if array in (even or graph.batch) and (specs := self._constraints.for_argument(array)):
                writer.constrain_all_uses(jaxpr.eqns[0], variable, specs[0])
        for equation in jaxpr.eqns:
            writer.add(equation)
        return writer.finish(jaxpr)

    def _choose_expansion(self, op: MatmulOp | None) -> None:
        return None

    def _choose_constraints(
        self, equation: JaxprEqn, index: int, scope: GraphScope
    ) -> tuple[Mapping[int, GraphArray], Sequence[GraphArray], ArrayConstraints]:
        return {}, [], {}
