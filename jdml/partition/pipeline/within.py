"""Divides the work within a stage over the other mesh axes, by exchanges that a stage can make.

The stages run different operations at the same time. All-reduce, all-gather, reduce-scatter and
all-to-all involve only the devices of one stage, which all take the same branch. A collective
permutation waits for every device of the mesh, so it would never end. XLA uses one to cut an array
along a sharded dim, as for a fused projection of queries, keys and values. Such a dim is therefore
gathered first, and the compiled program is searched for permutations that remain.
"""

import collections
import functools
from collections.abc import Callable
from typing import NamedTuple

import jax
from jax.extend import core
from jax.extend.core import ClosedJaxpr, JaxprEqn, Var
from jax.sharding import Mesh
from jax.sharding import PartitionSpec as P

from jdml._typing import PyTree
from jdml.sharding.auto.insert import traced_constraint
from jdml.sharding.auto.placement import Placement
from jdml.sharding.auto.step import is_annotated
from jdml.sharding.constrain import automatic_axes, manual_axes, without
from jdml.sharding.guard.rewrite import guarded
from jdml.sharding.kernel import placed
from jdml.sharding.programs.collectives import collectives
from jdml.sharding.programs.hlo import text_of
from jdml.sharding.programs.resharding import origins
from jdml.sharding.terms.passes import StepLayout, with_terms_shown
from jdml.tracing.graph import Array, Node
from jdml.tracing.operations import mixed_positions
from jdml.tracing.primitives import Kind, kind_of
from jdml.tracing.trace import trace
from jdml.tracing.walk import Atom, rewritten, shape_of

_CONTRACTIONS = (Kind.MATMUL, Kind.CONVOLUTION, Kind.KERNEL)
_INDEXING = (Kind.GATHER, Kind.SCATTER)
_CUTS = (Kind.REARRANGE, Kind.ALONG, Kind.WINDOW)

OPERATIONS = "stage"
"""The name of the branches that hold the stages' operations."""


class WithinStages(NamedTuple):
    """The layout of a step, for its pipeline.

    Attributes:
      specs: The spec of each parameter.
      batch_axes: The axes that split the samples.
      has_rules: Whether the model's own calls of ``constrain`` have an effect.
      constrains: False leaves the activations to the compiler.
      term_axes: The batch axes along which the step sums the gradients after the pipeline.
    """

    specs: PyTree
    batch_axes: tuple[str, ...]
    has_rules: bool = False
    constrains: bool = True
    term_axes: tuple[str, ...] = ()


def call_constrained(
    function: Callable[[PyTree, PyTree], PyTree],
    weights: PyTree,
    batches: PyTree,
    within: WithinStages,
    mesh: Mesh,
) -> PyTree:
    """``function(weights, batches)`` on a stage, for batches ``[micro_batches, samples, ...]``.

    The function has its own backward pass, and ``within.specs`` are those of ``weights``.
    """
    if not automatic_axes():
        return function(weights, batches)
    traced = trace(function, weights, batches, sample_dims=1)
    jaxpr, graph = traced.jaxpr, traced.graph
    graph.has_gradients = True
    specs = [without(spec, manual_axes()) for spec in jax.tree.leaves(within.specs)]
    batch_axes = [axis for axis in within.batch_axes if axis in automatic_axes()]
    is_left_alone = within.has_rules and is_annotated(graph)
    if within.constrains and not is_left_alone:
        placement = Placement(graph, specs, mesh.shape, batch_axes)
        jaxpr = _Constraints(placement, mesh).rewritten(jaxpr)
    if within.term_axes:
        jaxpr = with_terms_shown(
            jaxpr, graph, StepLayout(specs, mesh, batch_axes), within.term_axes
        )
    if not is_left_alone:
        jaxpr = guarded(jaxpr, graph, specs, mesh, batch_axes)
    return traced.rebuild(core.jaxpr_as_fun(jaxpr)(*traced.inputs))


class _Constraints:
    """Keeps the batch axes on the samples, and the dims that an operation cuts whole.

    Unlike ``sharding.auto``, it never moves a batch axis to another dim, for which XLA may permute.
    """

    def __init__(self, placement: Placement, mesh: Mesh) -> None:
        self._placement = placement
        self._mesh = mesh
        self._classes = functools.cache(placement.graph.classes)
        self._template = functools.cache(functools.partial(traced_constraint, mesh))

    def rewritten(self, jaxpr: ClosedJaxpr) -> ClosedJaxpr:
        # An equation of a function that is called several times has a node for each call.
        nodes: dict[int, collections.deque[Node]] = collections.defaultdict(collections.deque)
        for node in self._placement.graph.nodes:
            if node.kind in (*_CONTRACTIONS, *_INDEXING, *_CUTS):
                nodes[id(node.equations[-1])].append(node)

        def replace(equation: JaxprEqn) -> list[JaxprEqn]:
            waiting = nodes.get(id(equation))
            return self._constrained(waiting.popleft()) if waiting else [equation]

        return rewritten(jaxpr, replace, skip=lambda x: kind_of(x) is Kind.REGION)

    def _constrained(self, node: Node) -> list[JaxprEqn]:
        """The node's equation between the constraints of its operands and of its results."""
        equation, specs = node.equations[-1], self._specs(node)
        if node.kind is Kind.KERNEL and (spec := self._resting(node.operands[0])) is not None:
            equation = placed(equation, self._mesh, spec)
        if not any(specs.values()):
            return [equation]

        def constraint(source: Atom, target: Var, spec: P) -> JaxprEqn:
            return self._template(shape_of(source), spec).replace(
                invars=[source], outvars=[target], source_info=equation.source_info
            )

        inputs, outputs = list(equation.invars), list(equation.outvars)
        before, after = [], []
        for i, array in enumerate(node.operands):
            if spec := specs.get(array):
                inputs[i] = moved = Var(inputs[i].aval)
                before.append(constraint(equation.invars[i], moved, spec))
        for i, array in enumerate(node.results):
            if spec := specs.get(array):
                outputs[i] = Var(outputs[i].aval)
                after.append(constraint(outputs[i], equation.outvars[i], spec))
        return [*before, equation.replace(invars=inputs, outvars=outputs), *after]

    def _specs(self, node: Node) -> dict[Array, P | None]:
        if node.kind in _CUTS:
            return self._of_cut(node)
        arrays = (*node.operands, *node.results)
        has_batch = self._placement.classes.has_batch
        # XLA aborts if two automatic axes split different dims of a gather or a scatter.
        if node.kind in _INDEXING and len(automatic_axes()) > 1:
            return {x: self._by_samples(x) for x in arrays}
        specs = {x: self._resting(x) for x in arrays if has_batch(x)}
        # On three axes XLA may scatter a weight's gradient by a permutation, so it is summed whole.
        if node.kind is Kind.MATMUL and specs and len(automatic_axes()) > 2:
            specs.setdefault(node.results[0], self._placement.spec(node.results[0], {}))
        return specs

    def _resting(self, array: Array) -> P | None:
        return self._placement.spec(array, self._placement.resting(array))

    def _by_samples(self, array: Array) -> P:
        """The spec that splits nothing but the samples."""
        classes, resting = self._placement.classes, self._resting(array)
        entries = zip(classes.of(array), resting or [None] * len(array.dims), strict=True)
        return P(*(entry if c in classes.batch else None for c, entry in entries))

    def _of_cut(self, node: Node) -> dict[Array, P | None]:
        """If the operation loses a split dim, the specs that keep all its changed dims whole."""
        if node.name in ("broadcast_in_dim", "transpose", "squeeze"):
            return {}
        arrays = [x for x in (*node.operands, *node.results) if x.dims]
        for array in arrays:
            for position in range(len(array.dims)):
                parts = self._num_parts(array, position)
                if parts > 1 and position in self._changed(node, array, parts):
                    return {x: _whole_in(x, self._changed(node, x, parts)) for x in arrays}
        return {}

    def _num_parts(self, array: Array, position: int) -> int:
        """The number of shards into which a dim is split while the array rests."""
        placement = self._placement
        c = placement.classes.of(array)[position]
        axes = [axis for axis, split in placement.resting(array).items() if split == c]
        return placement.num_parts((*axes, *placement.model_axes_on(c)))

    def _changed(self, node: Node, array: Array, parts: int) -> set[int]:
        """The dims of one of the node's arrays that cannot stay split into so many parts."""
        if node.kind is not Kind.REARRANGE or node.name == "rev":
            return set(mixed_positions(node))
        classes = self._classes(parts)
        others = [x for x in (*node.operands, *node.results) if x.dims]

        def is_kept(position: int, other: Array) -> bool:
            if node.name == "reshape" or len(other.dims) != len(array.dims):
                return classes.of(array)[position] in classes.of(other)
            return other.shape[position] == array.shape[position]

        return {i for i in range(len(array.dims)) if not all(is_kept(i, x) for x in others)}


def _whole_in(array: Array, positions: set[int]) -> P:
    return P(*(None if i in positions else P.UNCONSTRAINED for i in range(len(array.dims))))


def check_compiled(compile: Callable[[], jax.stages.Compiled], mesh: Mesh, axis: str) -> None:
    """Raises ``ValueError`` if an operation of one stage would wait for the other stages."""
    if mesh.shape[axis] in (1, mesh.size):  # there are no other stages, or no other axes
        return
    compiled = compile()
    for exchange in collectives(compiled, mesh):
        needs_all = exchange.kind == "collective-permute" or axis in (exchange.axes or ())
        if needs_all and OPERATIONS in dict(exchange.branches):
            ((where, _),) = origins(text_of(compiled), [exchange.name])
            axes = " × ".join(exchange.axes or ())
            raise ValueError(
                f"pipeline: the compiler has put a {exchange.kind} over {axes} at {where} into a "
                "stage. It would wait for the other stages, which run other operations, so the "
                "step would hang. Keep the arrays of that line whole along these axes (specs, "
                f"jax.lax.with_sharding_constraint), or use a mesh without {axis!r}."
            )
