"""The identities by which the sort of a mixture of experts cancels against its inverse.

An array in sorted order is known to be ``rows[order]``, and gets an unsorted twin, ``rows``::

    table[order // k]                    ==  repeat(table, k)[order]
    f(rows[order])                       ==  f(rows)[order]         # for a row-wise f
    ragged_dot(rows[order], w, sizes)    ==  grouped_dot(rows, w, keys)[order]
    repeat(arange(E), sizes)             ==  keys[order]
    arange(n) < sizes.sum()              ==  (keys < E)[order]

An operation that undoes the sort then uses the twin::

    rows[order][argsort(order)]          ==  rows
    zeros.at[order].set(rows[order])     ==  rows
    y.at[order // k].add(rows[order])    ==  y + rows.reshape(-1, k, d).sum(1)
    rows[order].sum(0)                   ==  rows.sum(0)

The original equations all stay, and are dead code if every use has a rule. So an unknown operation
still gets the sorted array. ``twins`` has the identities that involve ``sizes`` but no matmul.
"""

import functools
from collections.abc import Collection, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn, Var

from jdml.compiler.analysis.ragged import RAGGED_DOT, ROW, describe_ragged_matmul
from jdml.compiler.analysis.row_wise import find_row_use
from jdml.compiler.analysis.symbolic_arrays import SymbolicArray
from jdml.compiler.loss_passes.ragged_dot.custom_rules import is_permutation, is_row_wise
from jdml.compiler.loss_passes.ragged_dot.editor import JaxprEditor
from jdml.compiler.loss_passes.ragged_dot.index_arithmetic import (
    keeps_flat_order,
    tests_for_negative,
)
from jdml.compiler.loss_passes.ragged_dot.row_order import (
    Inverse,
    Sort,
    Sorted,
    add_repeated_rows,
    moves_whole_rows,
    rearrange_rows,
    repeat_rows,
)
from jdml.compiler.loss_passes.ragged_dot.support import find_obstacle, make_grouped_dot
from jdml.compiler.loss_passes.ragged_dot.twins import Obstacle, Twins
from jdml.kernels.experts.backends import LOOP, Backend
from jdml.tracing.interpret import bind
from jdml.tracing.primitives import CUSTOM_DERIVATIVES, OpKind, get_op_kind, get_primitive_name
from jdml.tracing.walk import Atom, get_aval, get_shape, get_size


class SortCancellation:
    """Applies the identities to the equations of an editor; the constructor does so.

    Args:
      editor: The jaxpr, before any iteration over it.
      backend: The backend of the grouped matmuls.
      positions: The sorts to cancel, by their values in :attr:`sorts`; None means all.

    Attributes:
      sorts: Each sort of a vector of integers that was followed → its position in the equations.
      matmuls: The sort of each ``ragged_dot`` that has a twin.
      unknown_uses: The equations that take a sorted array and have no rule, with its sort.
      obstacles: See :class:`Twins`.
    """

    def __init__(
        self, editor: JaxprEditor, backend: Backend, positions: Collection[int] | None = None
    ) -> None:
        self._editor, self._backend, self._wanted = editor, backend, positions
        self._sort_by_keys: dict[SymbolicArray, Sort] = {}
        self._twins = Twins(editor, backend)
        self.sorts: dict[Sort, int] = {}
        self.matmuls: dict[JaxprEqn, Sort] = {}
        self.unknown_uses: dict[JaxprEqn, Sort] = {}
        for position, equation in enumerate(editor):
            self._position = position
            facts: list[Any] = list(map(self._twins.get_fact, equation.invars))
            if not self._apply_rule(equation, facts) and any(facts):
                self.unknown_uses[equation] = next(filter(None, facts)).sort
        self.obstacles = self._twins.obstacles

    def _is_order(self, fact: Sorted | Inverse | None) -> bool:
        return (
            isinstance(fact, Sorted)
            and not fact.is_padded
            and self._twins.count_repeats(fact.rows) == 1
        )

    def _mark(self, equation: JaxprEqn, facts: Sequence[Sorted | Inverse]) -> bool:
        self._twins.facts.update(zip(equation.outvars, facts, strict=True))
        return True

    def _replace(self, equation: JaxprEqn, results: Sequence[Atom]) -> bool:
        self._editor.replace(equation.outvars, results)
        return True

    # Rules. Each returns whether it has handled the equation.

    def _apply_rule(self, equation: JaxprEqn, facts: list[Any]) -> bool:
        name = get_primitive_name(equation)
        if name == "sort" and len(get_shape(equation.invars[0])) == 1:
            return equation.params["num_keys"] == 1 and self._sort_rule(equation, facts)
        if name in ("gather", "scatter-add") and not any(facts):
            return self._repeat_rule(equation)
        if len({fact.sort for fact in facts if fact}) != 1:
            return False
        if name == RAGGED_DOT:
            return self._ragged_dot_rule(equation, facts)
        if any(isinstance(fact, Sorted) and fact.is_padded for fact in facts):
            return self._padded_rule(equation, facts[0])
        if name in CUSTOM_DERIVATIVES:
            return self._custom_derivative_rule(equation, facts)
        if name == "gather" and facts[1] and moves_whole_rows(equation):
            return self._gather_rule(equation, facts[1])
        if any(isinstance(fact, Inverse) for fact in facts):
            return self._inverse_rule(equation, facts)
        if name in ("scatter", "scatter-add") and self._scatter_rule(equation, facts[1]):
            return True
        if name == "pad" and _appends_rows(equation):
            return self._mark(equation, [facts[0]._replace(is_padded=True)])
        return self._row_wise_rule(equation, facts)

    def _sort_rule(self, equation: JaxprEqn, facts: list[Any]) -> bool:
        if self._is_order(facts[0]):  # Sorting by `order` applies the inverse permutation.
            for operand, result in zip(equation.invars[1:], equation.outvars[1:], strict=True):
                self._apply_inverse(operand, result, facts[0].sort)
            return True
        if isinstance(facts[0], Inverse) and not facts[0].steps:  # And the other way around.
            sort = facts[0].sort
            pairs = zip(equation.outvars[1:], equation.invars[1:], strict=True)
            self._twins.facts.update((x, Sorted(rows, sort)) for x, rows in pairs)
            return True
        keys = get_aval(equation.invars[0])
        is_router = jnp.issubdtype(keys.dtype, jnp.integer) and keys.size > 1
        # With Explicit mesh axes, the model has chosen its shardings itself.
        if not is_router or any(facts) or keys.sharding.mesh.explicit_axes:
            return False
        symbol = self._editor.get_symbol(equation.invars[0])
        if symbol not in self._sort_by_keys:
            if self._wanted is not None and self._position not in self._wanted:
                return False
            groups = self._editor.emit(_to_groups, equation.invars[0])
            self._sort_by_keys[symbol] = Sort(equation.invars[0], groups)
            self.sorts[self._sort_by_keys[symbol]] = self._position
        sorted_arrays = [Sorted(x, self._sort_by_keys[symbol]) for x in equation.invars]
        return self._mark(self._make_stable(equation), sorted_arrays)

    def _make_stable(self, sort: JaxprEqn) -> JaxprEqn:
        """Returns the stable sort. Its order is a valid result, and all uses must agree on one."""
        if sort.params["is_stable"]:
            return sort
        stable = sort.replace(params=sort.params | {"is_stable": True})
        results = self._editor.copy(stable, sort.invars)
        self._replace(sort, results)
        return stable.replace(outvars=results)

    def _apply_inverse(self, operand: Atom, result: Var, sort: Sort) -> None:
        """Records that ``result == operand[inverse]``."""
        if self._twins.count_repeats(operand) == 1 and len(get_shape(operand)) == 1:
            self._twins.facts[result] = Inverse(sort)
        elif rows := self._twins.find(operand, sort):
            self._editor.replace([result], [rows])

    def _repeat_rule(self, equation: JaxprEqn) -> bool:
        """Handles ``x[arange(n) // k]`` before the sort, and the same scatter after its inverse."""
        table, indices, *updates = equation.invars
        repeats = moves_whole_rows(equation) and self._twins.count_repeats(indices)
        if not repeats or repeats * get_shape(table)[0] != get_size(indices):
            return False
        function = (
            functools.partial(add_repeated_rows, repeats)
            if updates
            else functools.partial(repeat_rows, repeats, get_shape(equation.outvars[0]))
        )
        return self._replace(equation, [self._editor.emit(function, table, *updates)])

    def _ragged_dot_rule(self, equation: JaxprEqn, facts: list[Any]) -> bool:
        ragged, fact = describe_ragged_matmul(equation), facts[0]
        if ragged is None or not isinstance(fact, Sorted) or find_obstacle(equation):
            return False
        indices, (_, kernels, sizes) = ragged.indices, equation.invars
        if indices.left[0] != ROW or indices.result[0] != ROW or len(indices.grouping) > 1:
            return False
        matmul = make_grouped_dot(equation, ragged, self._backend, is_sorted=False)
        rows = self._editor.emit(
            matmul, fact.rows, kernels, self._twins.find_groups(sizes, fact.sort, equation)
        )
        self.matmuls[equation] = fact.sort
        return self._mark(equation, [fact._replace(rows=rows)])

    def _padded_rule(self, equation: JaxprEqn, fact: Any) -> bool:
        """Follows rows that a model pads to whole tiles for ``ragged_dot``, and then slices."""
        name, params = get_primitive_name(equation), equation.params
        if name == "convert_element_type":
            rows = self._editor.emit(lambda x: bind(equation, [x])[0], fact.rows)
            return self._mark(equation, [fact._replace(rows=rows)])
        has_first_rows = name == "slice" and not any(params["start_indices"])
        if has_first_rows and get_shape(fact.rows) == get_shape(equation.outvars[0]):
            is_dense = set(params["strides"] or (1,)) == {1}
            return is_dense and self._mark(equation, [fact._replace(is_padded=False)])
        return False

    def _gather_rule(self, equation: JaxprEqn, indices: Sorted | Inverse) -> bool:
        editor, table, sort = self._editor, equation.invars[0], indices.sort
        shape, length = get_shape(equation.outvars[0]), get_shape(table)[0]
        if isinstance(indices, Inverse):
            if length != sort.num_rows or not (rows := self._twins.find(table, sort)):
                return False
            rearrange = functools.partial(rearrange_rows, indices.steps, shape)
            return self._replace(equation, [editor.emit(rearrange, rows)])
        if self._twins.get_fact(table):
            return False
        repeats = self._twins.count_repeats(indices.rows)
        if repeats and repeats * length == sort.num_rows == get_size(indices.rows):
            rows = editor.emit(functools.partial(repeat_rows, repeats, shape), table)
        elif (rows := self._twins.look_up_groups(equation, indices.rows, sort)) is None:
            return self._row_wise_rule(equation, [None, indices])
        return self._mark(equation, [Sorted(rows, sort)])

    def _scatter_rule(self, equation: JaxprEqn, indices: Sorted | None) -> bool:
        table, _, updates = equation.invars
        if indices is None or not moves_whole_rows(equation):
            return False
        repeats, sort = self._twins.count_repeats(indices.rows), indices.sort
        has_all_rows = get_shape(updates) == (sort.num_rows, *get_shape(table)[1:])
        if not (repeats and has_all_rows and repeats * get_shape(table)[0] == sort.num_rows):
            return False
        if get_primitive_name(equation) == "scatter-add":
            add = functools.partial(add_repeated_rows, repeats)
            result = self._editor.emit(add, table, self._twins.unsort(updates, sort, equation))
            return self._replace(equation, [result])
        # `.at[order].apply(f)` is the same primitive as `.set`, but has a function.
        if is_inverse := repeats == 1 and equation.params["update_jaxpr"] is None:
            self._apply_inverse(updates, equation.outvars[0], sort)
        return is_inverse

    def _inverse_rule(self, equation: JaxprEqn, facts: list[Any]) -> bool:
        """Follows the inverse permutation until it indexes an array."""
        name, symbol = get_primitive_name(equation), self._editor.get_symbol(equation.outvars[0])
        if name == "select_n" and isinstance(facts[1], Inverse):
            # JAX wraps negative indices around, and these have none.
            condition, indices, *_ = symbol.operands
            return tests_for_negative(condition, indices) and self._mark(equation, [facts[1]])
        is_cast = name == "convert_element_type" and symbol.aval.dtype in (jnp.int32, jnp.uint32)
        if is_cast or keeps_flat_order(symbol):
            return self._mark(equation, [facts[0]])
        if name in ("transpose", "slice", "reshape"):
            return self._mark(equation, [facts[0]._replace(steps=(*facts[0].steps, equation))])
        # These feed the select_n above. If that has no rule, it is reported instead of them.
        return name in ("lt", "add")

    def _row_wise_rule(self, equation: JaxprEqn, facts: list[Any]) -> bool:
        position, sort = next((i, fact.sort) for i, fact in enumerate(facts) if fact)
        use = find_row_use(equation, position)
        if use is None or any(x and not y for x, y in zip(facts, use.has_rows, strict=True)):
            return False
        twins = self._twins.apply_to_twins(equation, use.has_rows, sort)
        is_indexing = get_op_kind(equation) in (OpKind.GATHER, OpKind.SCATTER) and position == 1
        # Constant indices, as in x[order % len(x)], select tokens and not experts.
        if is_indexing and self._editor.get_symbol(facts[1].rows).is_constant:
            problem = "does not keep the choices of a token together, as x[order // k] does"
            self._twins.obstacles.append(Obstacle(equation, sort, twins[0], problem))
        if use.is_reduction:
            return self._replace(equation, twins)
        return self._mark(equation, [Sorted(x, sort) for x in twins])

    def _custom_derivative_rule(self, equation: JaxprEqn, facts: list[Any]) -> bool:
        """Handles a call whose value and derivative both only permute rows, or are row-wise."""
        sort = next(filter(None, facts)).sort
        has_rows = [get_shape(x)[:1] == (sort.num_rows,) for x in equation.invars]
        if any(get_shape(x)[:1] != (sort.num_rows,) for x in equation.outvars):
            return False
        roles = [
            "order" if self._is_order(fact) else "inverse" if fact == Inverse(sort) else "rows"
            for fact in facts
        ]
        if roles.count("rows") == 1 < len(roles) and len(equation.outvars) == 1:
            operand = equation.invars[position := roles.index("rows")]
            if fact := facts[position]:
                is_unsort = isinstance(fact, Sorted) and is_permutation(
                    equation, roles, True, _cancel
                )
                return is_unsort and self._replace(equation, [fact.rows])
            is_sort = has_rows[position] and is_permutation(equation, roles, False, _cancel)
            return is_sort and self._mark(equation, [Sorted(operand, sort)])
        if not is_row_wise(equation, has_rows, _cancel):
            return False
        twins = self._twins.apply_to_twins(equation, has_rows, sort)
        return self._mark(equation, [Sorted(x, sort) for x in twins])


def _cancel(editor: JaxprEditor) -> None:
    SortCancellation(editor, LOOP)


def _to_groups(keys: jax.Array) -> jax.Array:
    highest = min(jnp.iinfo(keys.dtype).max, jnp.iinfo(jnp.int32).max)
    return jnp.clip(keys, 0, highest).astype(jnp.int32)


def _appends_rows(pad: JaxprEqn) -> bool:
    (before, after, interior), *others = pad.params["padding_config"]
    return after > 0 and not any((before, interior, *sum(others, ())))
