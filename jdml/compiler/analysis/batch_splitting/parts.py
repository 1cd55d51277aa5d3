"""Proves that a function on the parts of a batch gives the results of the whole batch.

The rest of this package rewrites the trace of the whole batch. Workers and separate losses instead
run the user's function on a *part*, where ``len(x)`` and ``arange(len(x))`` have other values. The
proof therefore walks both traces side by side, and finds the ``Relation`` of each pair of arrays.

An operation without a rule is an ``Obstacle``. The walk goes on as if that operation treated each
example separately, so that it still finds a later obstacle that is certain.
"""

import functools
import itertools
from collections.abc import Collection, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import Jaxpr, JaxprEqn, Literal

from jdml.compiler.analysis.batch_splitting import relation_rules as rules
from jdml.compiler.analysis.batch_splitting.control_flow import only_adds_to_carries
from jdml.compiler.analysis.batch_splitting.forms import ChunkForm, PartialReduction, SplitDim
from jdml.compiler.analysis.batch_splitting.index_evaluator import IndexEvaluator
from jdml.compiler.analysis.batch_splitting.relations import (
    ANY_STRIDE,
    ONE,
    ONE_KTH,
    SUM,
    Cause,
    Obstacle,
    ObstacleError,
    Relation,
    Scale,
    blame_scale,
    find_number_scale,
    inherit,
    join,
    select_gravest,
)
from jdml.tracing.constant_folding import undo_broadcast
from jdml.tracing.dataflow import Labels
from jdml.tracing.inlining import InlinedJaxpr
from jdml.tracing.interpret import is_plain_call
from jdml.tracing.linearity import find_affine_operands
from jdml.tracing.primitives import OpKind, get_named_axes, get_op_kind, get_primitive_name
from jdml.tracing.scopes import BALANCE_SCOPE, UNCHECKED_SCOPE
from jdml.tracing.signature import is_prng_key
from jdml.tracing.walk import Atom, get_bodies, get_name_stack, get_scan_counts, get_shape, is_float

LOCAL_INDICES: Labels = frozenset({"integers that count from the start of the part"})
_WORKER_INDEX: Labels = frozenset({"integers from axis_index"})

_REDUCING_COLLECTIVES = {
    "psum": SUM,
    "psum_invariant": SUM,
    "reduce_scatter": SUM,
    "pmax": PartialReduction.MAX,
    "pmin": PartialReduction.MIN,
}


class Operation(NamedTuple):
    """An equation in both traces. ``path`` leads to ``part`` through the enclosing equations."""

    whole: JaxprEqn
    part: JaxprEqn
    path: tuple[JaxprEqn, ...]
    evaluator: IndexEvaluator

    def is_in_scope(self, name: str) -> bool:
        """Checks whether the name stack of the operation contains ``name``."""
        return any(name in get_name_stack(equation) for equation in self.path)


class PartsProof:
    """Relates the results of a function on one of ``num_parts`` parts to those of the whole batch.

    Args:
      num_parts: At least 2.
      worker_axes: The axes whose positions are the parts. They have size 1 in the whole trace.
      checks_balance: Whether the load balancing of jdml's experts is an obstacle. Otherwise each
        part is meant to balance its own tokens.
    """

    def __init__(
        self, num_parts: int, worker_axes: Collection[str] = (), checks_balance: bool = False
    ) -> None:
        self.num_parts = num_parts
        self._worker_axes = set(worker_axes)
        self._checks_balance = checks_balance
        self._clock = itertools.count()
        self._inline = functools.cache(lambda jaxpr: InlinedJaxpr(jaxpr, is_plain_call))

    def relate(
        self,
        whole: Jaxpr,
        part: Jaxpr,
        arguments: Sequence[Relation],
        path: tuple[JaxprEqn, ...] = (),
    ) -> list[Relation]:
        """Returns the relations of the results of two traces, given those of their arguments."""
        large = self._inline(whole)
        small = self._inline(part)
        if _outline(large) != _outline(small):  # The code depends on the size.
            obstacle = Obstacle(Cause.UNKNOWN, (*path, *part.eqns[-1:]))
            atoms = whole.outvars if len(whole.outvars) == len(part.outvars) else part.outvars
            return assume(atoms, part.outvars, arguments, obstacle)
        known = dict(zip(small.inputs, arguments, strict=True))
        evaluator = IndexEvaluator(large.equations, large.constants)

        def read(atoms: Sequence[Atom], twins: Sequence[Atom], at: Any) -> list[Relation]:
            relations = []
            for atom, twin in zip(atoms, twins, strict=True):
                if isinstance(twin, Literal) or twin not in known:
                    values = _get_value(large, atom), _get_value(small, twin)
                    relations.append(self._relate_constants(atom, twin, *values, at))
                else:
                    relations.append(known[twin])
            return relations

        radicands: dict[Atom, Relation] = {}
        for equation, twin in zip(large.equations, small.equations, strict=True):
            operation = Operation(equation, twin, (*path, twin), evaluator)
            operands = read(equation.invars, twin.invars, operation.path)
            results = self.relate_operation(operation, operands)
            if get_primitive_name(twin) == "sqrt":
                radicands[twin.outvars[0]] = operands[0]
            elif _is_square(twin) and twin.invars[0] in radicands:  # as in norm(x) ** 2
                results = [radicands[twin.invars[0]]]
            known.update(zip(twin.outvars, results, strict=True))
        return read(large.outputs, small.outputs, path)

    def relate_operation(self, operation: Operation, operands: list[Relation]) -> list[Relation]:
        """Returns the relations of an operation's results. A subclass may add rules."""
        obstacle = None
        if self._checks_balance and operation.is_in_scope(BALANCE_SCOPE):
            obstacle = Obstacle(Cause.BALANCE, operation.path)
        elif not operation.is_in_scope(UNCHECKED_SCOPE):
            try:
                return self._apply_rule(operation, operands)
            except ObstacleError as error:
                path = error.obstacle.path or operation.path
                obstacle = Obstacle(error.obstacle.cause, path, next(self._clock))
        # Code that reads its worker's index finds its place in the whole batch by itself.
        if any(operand.labels >= _WORKER_INDEX for operand in operands):
            obstacle = None
        return assume(operation.whole.outvars, operation.part.outvars, operands, obstacle)

    def _relate_constants(
        self, atom: Atom, twin: Atom, whole: Any, part: Any, path: tuple[JaxprEqn, ...]
    ) -> Relation:
        (assumed,) = assume([atom], [twin], [], None)
        if not (_is_readable(whole) and _is_readable(part)):
            return Relation() if assumed.form is None else _with_doubt(assumed, path)
        whole = np.asarray(whole)
        part = np.asarray(part)
        if all(x.size and (x.size == 1 or (x == x.flat[0]).all()) for x in (whole, part)):
            eps = float(jnp.finfo(part.dtype).eps) if is_float(part) else 1e-9
            in_whole, in_part = (float(x.flat[0].real) for x in (whole, part))
            scale = find_number_scale(in_whole, in_part, self.num_parts, eps)
            if scale in (None, ONE):
                return Relation(assumed.form, scale, magnitude=abs(in_part))
            return Relation(assumed.form, scale, origin=path)
        if whole.shape == part.shape and whole.tobytes() == part.tobytes():
            return Relation()
        if assumed.form and not is_float(part):  # such as np.arange(len(x))
            return assumed.replace(labels=LOCAL_INDICES)
        return _with_doubt(assumed, path)

    def _apply_rule(self, operation: Operation, operands: list[Relation]) -> list[Relation]:
        kind = get_op_kind(operation.part)
        if all(0 in getattr(x.aval, "shape", ()) for x in operation.part.outvars):
            return [Relation(scale=None)] * len(operation.part.outvars)  # as in jnp.pad's edges
        if kind is OpKind.ANNOTATION and len(operands) == len(operation.part.outvars):
            return operands
        if kind is OpKind.CALL:
            return self._relate_body(operation, operands)
        if kind is OpKind.SHARD_MAP:
            return self._relate_shard_map(operation, operands)
        if kind is OpKind.COND:
            return self._relate_cond(operation, operands)
        if kind is OpKind.SCAN:
            return self._relate_scan(operation, operands)
        if kind is OpKind.WHILE:
            return self._relate_while(operation, operands)
        name = get_primitive_name(operation.part)
        if name == "select_n" and not is_float(operation.part.outvars[0].aval):
            # JAX adds the size to negative indices, even if it knows that there are none.
            is_true = undo_broadcast(operation.evaluator.evaluate(operation.whole.invars[0]))
            if not (is_true.any() or operands[0].obstacle):
                return [operands[1]]
        # Only an addition keeps the base of an operand.
        num_candidates = {"add": 2, "sub": 1, "scatter-add": 1}.get(name, 0)
        kept = next((i for i in range(num_candidates) if operands[i].base), None)
        terms = [x if i == kept else x.without_base() for i, x in enumerate(operands)]
        if self._worker_axes & get_named_axes(operation.part):
            return self._relate_collective(operation, terms)
        results = self._relate_primitive(operation, terms)
        return results if kept is None else [results[0].replace(base=operands[kept].base)]

    def _relate_primitive(self, operation: Operation, operands: list[Relation]) -> list[Relation]:
        equation = operation.part
        name = get_primitive_name(equation)
        operands = rules.with_counts(name, operands)
        common = inherit(operands)
        if name in ("broadcast_in_dim", "convert_element_type"):
            common = common.replace(magnitude=operands[0].magnitude)
        labels = common.labels
        try:
            taken, forms = self._find_forms(operation, operands)
            for position, form in enumerate(taken):
                operand = operands[position]
                if form is SUM and operand.scale:  # A scatter adds its rows to this operand.
                    operands[position] = operand.replace(scale=operand.scale.times(ONE_KTH, -1))
            is_backward = any(x.is_scaled for x in operands) and operation.is_in_scope("transpose(")
            scale = rules.find_scale(equation, operands, is_backward)
        except ObstacleError as error:
            if count := rules.find_guarded_count(name, operands):
                return [common.replace(scale=count)]
            # Indices are drawn, wrapped and clipped with the size of the batch.
            if error.obstacle.cause is not Cause.SIZE or is_float(equation.outvars[0].aval):
                raise
            if not _find_growing_dims(operation.whole.outvars[0], equation.outvars[0]):
                raise ObstacleError(Cause.UNKNOWN) from None
            taken, forms = self._find_forms(operation, operands)
            scale = ONE
            labels |= LOCAL_INDICES
        if name == "iota" and forms[0] == SplitDim(equation.params["dimension"], ANY_STRIDE):
            labels |= LOCAL_INDICES
        if labels >= _WORKER_INDEX or rules.indexes_own_rows(
            operation.whole, taken, operation.evaluator
        ):
            labels -= LOCAL_INDICES
        results = []
        for variable, form in zip(equation.outvars, forms, strict=True):
            result = common.replace(form=form, scale=scale, labels=labels)
            if taken and isinstance(form, PartialReduction):
                summed = scale and scale.times(ONE_KTH) if form is SUM else scale
                result = result.replace(scale=summed, origin=operation.path)
            if is_float(variable.aval) and labels >= LOCAL_INDICES:
                raise ObstacleError(Cause.EXAMPLE_INDICES)
            if is_float(variable.aval) or is_prng_key(variable.aval):
                result = result.replace(labels=labels - LOCAL_INDICES - _WORKER_INDEX)
            results.append(result)
        return results

    def _find_forms(
        self, operation: Operation, operands: Sequence[Relation]
    ) -> tuple[Sequence[ChunkForm], Sequence[ChunkForm]]:
        """Returns the forms of the operands, unless none is a slice, and those of the results."""
        whole, part, _, evaluator = operation
        if any(map(_shrinks, (*whole.invars, *whole.outvars), (*part.invars, *part.outvars))):
            raise ObstacleError(Cause.UNKNOWN)
        growing = list(map(_find_growing_dims, whole.outvars, part.outvars))
        if any(len(dims) > 1 for dims in growing):
            raise ObstacleError(Cause.PAIRS)
        if any(isinstance(operand.form, SplitDim) for operand in operands):
            return rules.find_forms(whole, part, operands, self.num_parts, evaluator)
        if reduced := [i for i, operand in enumerate(operands) if operand.form]:
            are_sums = all(operands[position].form is SUM for position in reduced)
            # An integer such as the longest sequence may only tell a model how much to compute.
            if not (are_sums or is_float(part.invars[reduced[0]].aval)):
                raise ObstacleError(Cause.UNKNOWN, operands[reduced[0]].origin)
            if any(growing) or not (are_sums and find_affine_operands(part, reduced)):
                raise ObstacleError(Cause.STATISTIC, operands[reduced[0]].origin)
            return (), [SUM] * len(growing)
        repeats = get_primitive_name(part) in ("broadcast_in_dim", "tile")
        if any(growing) and not (repeats or get_op_kind(part) in (OpKind.SOURCE, OpKind.RANDOM)):
            raise ObstacleError(Cause.UNKNOWN)
        return (), [SplitDim(dims[0], ANY_STRIDE) if dims else None for dims in growing]

    def _relate_collective(self, operation: Operation, operands: list[Relation]) -> list[Relation]:
        """Relates an operation over the workers, which does nothing in the whole trace."""
        whole, part, *_ = operation
        name = get_primitive_name(part)
        if name == "axis_index":
            return [Relation(labels=_WORKER_INDEX)]
        if part.params.get("axis_index_groups") or not self._worker_axes <= get_named_axes(part):
            raise ObstacleError(Cause.UNKNOWN)
        results = []
        for operand, large, small in zip(operands, whole.outvars, part.outvars, strict=True):
            if operand.scale and operand.scale.counts:
                raise blame_scale([operand])
            growing = _find_growing_dims(large, small)
            reduction = _REDUCING_COLLECTIVES.get(name)
            if reduction and operand.form in (None, reduction):
                scale = operand.scale
                if scale and reduction is SUM:
                    scale = scale.times(Scale(parts=1))
                form = SplitDim(growing[0], get_shape(small)[growing[0]]) if growing else None
                results.append(operand.replace(form=form, scale=scale))
            elif name.startswith("all_gather") and self._is_gathered(operation, operand):
                results.append(operand.replace(form=None))
            else:
                raise ObstacleError(Cause.UNKNOWN)
        return results

    def _is_gathered(self, operation: Operation, operand: Relation) -> bool:
        """Checks whether an all-gather joins the workers' rows in the order of the whole batch."""
        params = operation.part.params
        dim = params["all_gather_dimension"]
        if not params["tiled"]:
            return False
        size = get_shape(operation.part.invars[0])[dim]
        return operand.form in (SplitDim(dim, size), SplitDim(dim, ANY_STRIDE))

    def _relate_body(
        self, operation: Operation, arguments: Sequence[Relation], index: int = 0
    ) -> list[Relation]:
        whole = get_bodies(operation.whole)[index].jaxpr
        part = get_bodies(operation.part)[index].jaxpr
        return self.relate(whole, part, arguments, operation.path)

    def _relate_shard_map(self, operation: Operation, operands: list[Relation]) -> list[Relation]:
        """Relates the shards. Which examples share a device matters only if they mix."""
        part = operation.part
        body = part.params["jaxpr"]
        results = self._relate_body(operation, _restride(operands, part.invars, body.invars))
        return _restride(results, body.outvars, part.outvars)

    def _relate_cond(self, operation: Operation, operands: list[Relation]) -> list[Relation]:
        predicate, *others = operands
        obstacle = _check_predicate(predicate)
        branches = range(len(operation.part.params["branches"]))
        alternatives = [self._relate_body(operation, others, index) for index in branches]
        return [join([*results, obstacle]) for results in zip(*alternatives, strict=True)]

    def _relate_while(self, operation: Operation, operands: list[Relation]) -> list[Relation]:
        whole, part, path, _ = operation
        start = part.params["cond_nconsts"]
        end = start + part.params["body_nconsts"]
        bodies = whole.params["body_jaxpr"], part.params["body_jaxpr"]
        carries = self._iterate(bodies, operands[start:end], operands[end:], [], path)
        conditions = whole.params["cond_jaxpr"], part.params["cond_jaxpr"]
        (predicate,) = self.relate(*conditions, operands[:start] + carries, path)
        if isinstance(predicate.form, SplitDim):  # Under `vmap`, each example has its own.
            predicate = predicate.replace(form=None)
        obstacle = _check_predicate(predicate)
        return [join([carry, obstacle]) for carry in carries]

    def _relate_scan(self, operation: Operation, operands: list[Relation]) -> list[Relation]:
        whole, part, path, _ = operation
        start, num_carries = get_scan_counts(part)
        end = start + num_carries
        bodies = whole.params["jaxpr"], part.params["jaxpr"]
        constants, carries, stacked = operands[:start], operands[start:end], operands[end:]
        if whole.params["length"] == part.params["length"]:
            rows = [_shift_dim(operand, -1) for operand in stacked]
            results = self._iterate(bodies, constants, carries, rows, path)
            return results[:num_carries] + [_shift_dim(x, 1) for x in results[num_carries:]]
        # The scan runs over the examples, so a part runs some of the whole batch's iterations.
        form = join([Relation(operand.form) for operand in stacked or [Relation()]]).form
        if not (isinstance(form, SplitDim) and form.dim == 0 and only_adds_to_carries(part)):
            raise ObstacleError(Cause.UNKNOWN)
        zeros = [Relation(scale=None)] * num_carries
        rows = [operand.replace(form=None) for operand in stacked]
        results = self.relate(*bodies, constants + zeros + rows, path)
        if any(result.form for result in results):
            raise ObstacleError(Cause.UNKNOWN)
        totals = []
        for initial, term in zip(carries, results, strict=False):
            scale = term.scale and term.scale.times(ONE_KTH)
            total = term.replace(form=SUM, scale=scale, base=initial.base, origin=path)
            totals.append(join([initial, total]))
        return totals + [result.replace(form=form) for result in results[num_carries:]]

    def _iterate(
        self,
        bodies: tuple[Jaxpr, Jaxpr],
        constants: list[Relation],
        carries: list[Relation],
        rows: list[Relation],
        path: tuple[JaxprEqn, ...],
    ) -> list[Relation]:
        """Returns the results of a loop's body, with carries that hold for every iteration."""
        while True:
            results = self.relate(*bodies, constants + carries + rows, path)
            joined = [join(pair) for pair in zip(carries, results, strict=False)]
            if joined == carries:
                return carries + results[len(carries) :]
            carries = joined


def assume(
    whole: Sequence[Atom],
    part: Sequence[Atom],
    operands: Sequence[Relation],
    obstacle: Obstacle | None,
) -> list[Relation]:
    """Returns the relations of results that are taken to be right, given only their shapes."""
    common = inherit(operands)
    common = common.replace(
        labels=common.labels - LOCAL_INDICES - _WORKER_INDEX,
        obstacle=select_gravest([common.obstacle, obstacle]),
    )
    row_scale = None if any(operand.is_scaled for operand in operands) else ONE
    results = []
    for dims in map(_find_growing_dims, whole, part):
        if dims:
            results.append(common.replace(form=SplitDim(dims[0], ANY_STRIDE), scale=row_scale))
        else:  # It may be a sum or a mean.
            results.append(common.replace(scale=None))
    return results


def _find_growing_dims(whole: Atom, part: Atom) -> list[int]:
    sizes = zip(get_shape(whole), get_shape(part), strict=False)
    return [dim for dim, (large, small) in enumerate(sizes) if large != small]


def _shrinks(whole: Atom, part: Atom) -> bool:
    """Checks for a dim that is smaller in the whole batch, as in chunks of a fixed size."""
    sizes = zip(get_shape(whole), get_shape(part), strict=False)
    return any(large < small for large, small in sizes)


def _outline(program: InlinedJaxpr) -> list[Any]:
    """Returns the operations of a program, and which of them compute each operand."""
    numbers: dict[Any, int] = {variable: number for number, variable in enumerate(program.inputs)}
    outline: list[Any] = []
    for equation in program.equations:
        operands = [None if isinstance(x, Literal) else numbers.get(x) for x in equation.invars]
        outline.append((get_primitive_name(equation), operands))
        for variable in equation.outvars:
            numbers[variable] = len(numbers)
    return [*outline, len(program.inputs), *map(numbers.get, program.outputs)]


def _is_square(equation: JaxprEqn) -> bool:
    name = get_primitive_name(equation)
    is_square = name == "square" or (name == "integer_pow" and equation.params["y"] == 2)
    return is_square and not isinstance(equation.invars[0], Literal)


def _get_value(program: InlinedJaxpr, atom: Atom) -> Any:
    return atom.val if isinstance(atom, Literal) else program.constants[atom]


def _is_readable(value: Any) -> bool:
    """Checks for a constant that may depend on the batch size, and is cheap to compare."""
    if isinstance(value, jax.core.Tracer) or is_prng_key(value):
        return False
    return np.size(value) < 2**20 and getattr(value, "is_fully_addressable", True)


def _with_doubt(relation: Relation, path: tuple[JaxprEqn, ...]) -> Relation:
    return relation.replace(obstacle=Obstacle(Cause.UNKNOWN, path))


def _check_predicate(predicate: Relation) -> Relation:
    """Returns zeros with the obstacle of a predicate, which must be equal on all parts."""
    predicate = predicate.without_base()
    if predicate.form or predicate.is_scaled:
        raise ObstacleError(Cause.UNKNOWN)
    return Relation(scale=None, obstacle=predicate.obstacle)


def _shift_dim(relation: Relation, offset: int) -> Relation:
    relation = relation.without_base()
    if not isinstance(form := relation.form, SplitDim):
        return relation
    return relation.replace(form=form._replace(dim=form.dim + offset))


def _restride(
    relations: Sequence[Relation], old: Sequence[Atom], new: Sequence[Atom]
) -> list[Relation]:
    """Adapts the relations of contiguous parts from arrays to their shards, or back."""
    adapted = []
    for relation, before, after in zip(relations, old, new, strict=True):
        form = relation.form
        if isinstance(form, SplitDim) and form.stride == get_shape(before)[form.dim]:
            form = form._replace(stride=get_shape(after)[form.dim])
        adapted.append(relation.replace(form=form))
    return adapted
