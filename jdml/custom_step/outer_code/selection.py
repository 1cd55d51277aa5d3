"""Selects the equations around a gradient call that should run inside its loss.

Only code in a loss gets micro-batches and fused kernels, so ``merging`` moves the selection there.
Three kinds of equations from the same jaxpr are selected::

    mask = is_real[:, None] & jnp.tri(n)                 # a *supplier*: cheap, so it is copied
    targets = softmax(teacher(x, mask))                  # *layers*, and all from them to the loss
    grads, logits = grad(loss, has_aux=True)(params)
    accuracy = (logits.argmax(-1) == labels).mean()      # `argmax` is a *consumer* of a large array

Side effects, collectives, other gradient calls and sampling loops stay outside. So does everything
that they need before the call can start, and everything that depends on its gradients.

Sizes decide only what is worth moving, and never change a value. The selection must be the same
for a trace with sharding constraints as for one without.
"""

from collections.abc import Collection, Iterator, Sequence
from typing import NamedTuple

from jax.extend.core import JaxprEqn, Var

from jdml.aggregate.description import METHOD_SCOPE
from jdml.compiler.analysis.residuals import num_matmuls
from jdml.custom_step.gradient_call import gradient_p
from jdml.custom_step.outer_code.examples import ExampleFlow
from jdml.tracing.dataflow import (
    collect_inputs,
    collect_outputs,
    filter_variables,
    find_dependents,
    find_needed_equations,
)
from jdml.tracing.primitives import OpKind, get_op_kind, get_primitive_name, has_effects
from jdml.tracing.walk import (
    Atom,
    get_bodies,
    get_name_stack,
    get_scan_counts,
    get_shape,
    get_size,
    is_float,
)

_MIN_LARGE_SIZE = 128 * 128
_LARGE_INPUT_RATIO = 4
"""A *large* array has at least this multiple of the batch's elements, and ``_MIN_LARGE_SIZE``."""

_MIN_EXPANSION = 64
"""A supplier is worth moving for its own sake if it enlarges its operands this much."""

_KEY_SIZE = 2  # the elements of a legacy PRNG key


class Selection(NamedTuple):
    """The equations for one gradient call.

    Attributes:
      inside: The equations of the new loss in program order, including the call itself.
      outside: The other equations, and the suppliers that these need too.
    """

    inside: list[JaxprEqn]
    outside: list[JaxprEqn]


class Selector:
    """Selects among the equations of one jaxpr, which must have no dead code.

    Args:
      equations, results: The equations and the results of that jaxpr.
      constants: Its variables whose values are known.
      call: The gradient call among the equations.
      flow: The examples of the step.
    """

    def __init__(
        self,
        equations: Sequence[JaxprEqn],
        results: Sequence[Atom],
        constants: Collection[Var],
        call: JaxprEqn,
        flow: ExampleFlow,
    ) -> None:
        self._equations = equations
        self._results = results
        self._constants = constants
        self._call = call
        self._flow = flow
        self._num_params = call.params["loss"].num_params
        self._later = equations[equations.index(call) + 1 :]

    def select(self) -> Selection | None:
        """Returns the selection, or None if it would save nothing."""
        moved = self._select_moved(consumers=set())
        if consumers := self._find_consumers(moved):
            moved = self._select_moved(consumers)
        selection = self._add_suppliers(moved)
        others = [equation for equation in selection.inside if equation is not self._call]
        moves_layers_or_consumers = moved != {self._call}
        if moves_layers_or_consumers or any(map(_expands, others)) or self._discards_large_result():
            return selection
        return None

    def _select_moved(self, consumers: set[JaxprEqn]) -> set[JaxprEqn]:
        """Returns the call, its consumers, the layers that feed them, and all code in between."""
        ends = {self._call, *consumers}
        needed = find_needed_equations(self._equations, collect_outputs(ends))
        pinned = self._find_pinned(needed)
        moved = set()
        produced: set[Var] = set()
        for equation in needed:
            if equation in pinned:
                continue
            if equation in ends or equation in self._flow.layers or _reads(equation, produced):
                moved.add(equation)
                produced.update(equation.outvars)
        return moved

    def _find_pinned(self, needed: Sequence[JaxprEqn]) -> set[JaxprEqn]:
        """Returns the equations that must run before the new call, and so outside of it."""
        roots = [x for x in needed if x is not self._call and not self._is_movable(x)]
        # A print of the teacher's output can wait until after the call, unless that would reorder
        # two side effects.
        if effects := list(filter(has_effects, needed)):
            earlier = self._equations[: self._equations.index(effects[-1])]
            roots += filter(has_effects, earlier)
        operands = collect_inputs(roots, self._call.invars[: self._num_params])
        return {*roots, *find_needed_equations(self._equations, operands)}

    def _find_consumers(self, moved: set[JaxprEqn]) -> set[JaxprEqn]:
        """Returns the equations that read large arrays, which the call would have to return."""
        gradients = self._call.outvars[: self._num_params]
        large = set(filter(self._is_large, collect_outputs(moved))).difference(gradients)
        if not large:
            return set()
        excluded = self._find_excluded_results()
        consumers = set()
        for equation in self._equations:
            if equation in moved or not _reads(equation, large):
                continue
            if excluded.isdisjoint(equation.outvars) and self._may_consume(equation):
                consumers.add(equation)
                large.update(filter(self._is_large, equation.outvars))
        return consumers

    def _find_excluded_results(self) -> set[Var]:
        """Returns the variables that must be computed after the call, or belong to a later loss."""
        from_call = find_dependents(self._later, self._call.outvars)
        late = set(self._call.outvars[: self._num_params])
        for equation in self._later:
            may_move = self._may_consume if _reads(equation, from_call) else self._is_movable
            if _reads(equation, late) or not may_move(equation):
                late.update(equation.outvars)
        calls = [equation for equation in self._later if equation.primitive is gradient_p]
        for_calls = find_needed_equations(self._equations, collect_outputs(calls))
        return late.union(collect_outputs(for_calls))

    def _add_suppliers(self, moved: set[JaxprEqn]) -> Selection:
        """Walks backward, and assigns each equation to the new loss, to the step, or to both."""
        constants = self._find_constants()
        params = self._call.invars[: self._num_params]
        read_inside: set[Var] = set()
        read_outside = set(filter_variables([*self._results, *params]))
        selection = Selection([], [])
        for equation in reversed(self._equations):
            is_inside = equation in moved
            is_outside = not is_inside
            if is_outside and not read_inside.isdisjoint(equation.outvars):
                is_shared = not read_outside.isdisjoint(equation.outvars)
                is_param = any(result in params for result in equation.outvars)
                is_inside = not is_param and self._may_supply(equation, is_shared, constants)
                is_outside = is_shared or not is_inside
            if is_inside:
                selection.inside.append(equation)
                read_inside.update(filter_variables(equation.invars))
            if is_outside:
                selection.outside.append(equation)
                read_outside.update(filter_variables(equation.invars))
        return Selection(selection.inside[::-1], selection.outside[::-1])

    def _find_constants(self) -> set[Var]:
        """Returns the variables that depend on no argument, such as a causal mask."""
        constants = set(self._constants)
        for equation in self._equations:
            if constants.issuperset(filter_variables(equation.invars)) and not equation.effects:
                constants.update(equation.outvars)
        return constants

    def _may_supply(self, equation: JaxprEqn, is_shared: bool, constants: set[Var]) -> bool:
        """Checks whether an equation may run in the loss; if ``is_shared``, it runs outside too."""
        if not self._is_movable(equation) or num_matmuls(equation):
            return False
        if _contains(equation, OpKind.SCAN, OpKind.WHILE, OpKind.LINEAR_ALGEBRA):
            return False
        if is_shared and _draws(equation):  # Some generators depend on the sharding.
            return False
        if constants.issuperset(equation.outvars):
            return True
        result = equation.outvars[0]
        if get_size(result) <= _KEY_SIZE:
            return False
        if equation in self._flow.readers:
            # The loss keeps its batch, even if that is sampled from a buffer or concatenated.
            examples = self._flow.arrays.intersection(filter_variables(equation.invars))
            return all(_keeps_examples(equation, array) for array in examples)
        # What is left prepares weights, as a cast does, or draws noise.
        shrinks = any(get_size(operand) > get_size(result) for operand in equation.invars)
        return not is_shared and (not shrinks or get_primitive_name(equation) == "slice")

    def _may_consume(self, equation: JaxprEqn) -> bool:
        # In the loss, `precision=` would round the matmuls of metrics and of preconditioners.
        has_other_matmul = num_matmuls(equation) and equation not in self._flow.layers
        return not has_other_matmul and self._is_movable(equation)

    def _is_movable(self, equation: JaxprEqn) -> bool:
        if has_effects(equation):
            return False
        for inner in walk_outside_shard_maps(equation):
            if inner.primitive is gradient_p or METHOD_SCOPE in get_name_stack(inner):
                return False
            if get_op_kind(inner) is OpKind.COLLECTIVE:
                return False
            if inner in self._flow.lone_products:  # In the loss, `precision=` would round it.
                return False
            if inner in self._flow.layers and _is_sampling_loop(inner):
                return False
        return True

    def _is_large(self, array: Var) -> bool:
        return get_size(array) >= max(_MIN_LARGE_SIZE, _LARGE_INPUT_RATIO * self._flow.input_size)

    def _discards_large_result(self) -> bool:
        """Checks for unused logits, for example, which would keep the loss from being chunked."""
        outputs = set(self._call.outvars[self._num_params :])
        unused = outputs.difference(collect_inputs(self._later, self._results))
        return any(map(self._is_large, unused))


def walk_outside_shard_maps(equation: JaxprEqn) -> Iterator[JaxprEqn]:
    """Yields an equation and those in it, except in a ``shard_map``, which binds its own axes."""
    yield equation
    if get_op_kind(equation) is not OpKind.SHARD_MAP:
        for body in get_bodies(equation):
            for inner in body.jaxpr.eqns:
                yield from walk_outside_shard_maps(inner)


def _reads(equation: JaxprEqn, variables: set[Var]) -> bool:
    return not variables.isdisjoint(filter_variables(equation.invars))


def _contains(equation: JaxprEqn, *kinds: OpKind) -> bool:
    return any(get_op_kind(inner) in kinds for inner in walk_outside_shard_maps(equation))


def _draws(equation: JaxprEqn) -> bool:
    return _contains(equation, OpKind.RANDOM) or get_primitive_name(equation).startswith("rng_")


def _keeps_examples(equation: JaxprEqn, operand: Var) -> bool:
    """Checks that a result has as many examples as an operand, as far as the shapes show it."""
    if get_primitive_name(equation) in ("transpose", "broadcast_in_dim"):
        return True
    operand_sizes = [size for size in get_shape(operand) if size > 1]
    result_sizes = [size for size in get_shape(equation.outvars[0]) if size > 1]
    has_same_rows = get_shape(operand)[:1] == get_shape(equation.outvars[0])[:1]
    is_elementwise = get_op_kind(equation) is OpKind.ELEMENTWISE
    return has_same_rows or is_elementwise or operand_sizes == result_sizes


def _expands(equation: JaxprEqn) -> bool:
    """Checks whether an equation makes a mask, one-hot labels or the like from small operands."""
    operand_size = max(map(get_size, equation.invars), default=1)
    min_size = max(_MIN_LARGE_SIZE, _MIN_EXPANSION * operand_size)
    return get_size(equation.outvars[0]) >= min_size and not _draws(equation)


def _is_sampling_loop(equation: JaxprEqn) -> bool:
    """Checks for a loop like a sampler or a rollout, which scans over neither layers nor data.

    Its iterations need little memory, and micro-batches would multiply their number.
    """
    if get_op_kind(equation) is not OpKind.SCAN:
        return get_op_kind(equation) is OpKind.WHILE
    stacked = equation.invars[sum(get_scan_counts(equation)) :]
    return not any(is_float(array.aval) and len(get_shape(array)) > 1 for array in stacked)
