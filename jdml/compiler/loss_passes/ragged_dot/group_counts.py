"""Proves that the group sizes of a ragged matmul count the keys by which its rows were sorted.

Only then is a row's group equal to its key. Models count in many ways::

    jnp.bincount(keys, length=E)
    jax.nn.one_hot(keys, E, dtype=int).sum(0)
    jnp.bincount(jnp.where(is_valid, chosen, 0), weights=is_valid, length=E)

All are sums over the rows, in which a row's term is an elementwise function of a few *leaves*: its
choice from ``top_k``, and perhaps a mask. These have few possible values. So the proof evaluates
the key and the term for every combination of values, and compares them.

An array with n rows *follows the rows* of a longer one if its row ``i * n // N`` belongs to row i
of the N, as a mask of tokens does for their k choices each. It may also have *columns*, one for
each group, in its last dim.
"""

import math
from collections.abc import Sequence

import jax
import jax.numpy as jnp
import numpy as np

from jdml.compiler.analysis.symbolic_arrays import SymbolicArray
from jdml.compiler.loss_passes.ragged_dot.index_arithmetic import (
    evaluate_constant,
    get_expanded_shape,
    get_operation,
    get_params,
    keeps_flat_order,
)
from jdml.tracing.constant_folding import ELEMENTWISE_FUNCTIONS, UnknownValuesError, fold
from jdml.tracing.walk import is_float

_MAX_COMBINATIONS = 2**15

_SEARCHED_DIM_PARAMS = {"top_k": "axis", "approx_top_k": "reduction_dimension"}
_MOVING_OPERATIONS = [
    "broadcast_in_dim",
    "concatenate",
    "rev",
    "slice",
    "split",
    "stack",
    "transpose",
    "unstack",
]


def are_group_sizes(sizes: SymbolicArray, groups: SymbolicArray) -> bool:
    """Checks whether ``sizes[e]`` is provably the number of rows with ``groups == e``."""
    try:
        rows = _RowValues(groups.aval.size)
        is_in_group = rows.evaluate(groups) == np.arange(sizes.aval.size)
        return bool(np.all(rows.evaluate_terms(sizes) == is_in_group))
    except UnknownValuesError:
        return False


def find_counted_groups(count: SymbolicArray, groups: SymbolicArray) -> int | None:
    """Returns n if the scalar ``count`` is provably the number of rows with ``groups < n``."""
    try:
        rows = _RowValues(groups.aval.size)
        values, terms = np.broadcast_arrays(rows.evaluate(groups), rows.evaluate_terms(count))
    except UnknownValuesError:
        return None
    limit = int(values[terms == 1].max(initial=-1)) + 1
    return limit if np.all(terms == (values < limit)) else None


def are_valid_groups(indices: SymbolicArray, groups: SymbolicArray, num_groups: int) -> bool:
    """Checks whether ``indices`` provably equal ``groups``, and are below ``num_groups``."""
    try:
        rows = _RowValues(groups.aval.size)
        values = rows.evaluate(groups)
        return bool(np.all((rows.evaluate(indices) == values) & (values < num_groups)))
    except UnknownValuesError:
        return False


class _RowValues:
    """An evaluator for one of ``num_rows`` rows, with all values that its leaves can have.

    Its results have one dim for each leaf, and a last dim for the columns. NumPy broadcasts them.
    """

    def __init__(self, num_rows: int) -> None:
        self._num_rows = num_rows
        self._leaves: dict[SymbolicArray, np.ndarray] = {}
        self._cache: dict[tuple[SymbolicArray, bool], np.ndarray] = {}

    def evaluate(self, array: SymbolicArray, has_columns: bool = False) -> np.ndarray:
        """Returns the values of an array that follows the rows."""
        if (array, has_columns) not in self._cache:
            try:
                values = self._evaluate_operation(array, has_columns)
            except UnknownValuesError:
                if has_columns:
                    raise
                values = self._add_leaf(array)
            self._cache[array, has_columns] = values
        return self._cache[array, has_columns]

    def evaluate_terms(self, total: SymbolicArray) -> np.ndarray:
        """Returns a row's term in a sum over all rows, after summing the leading dims of that."""
        name, params, shape = get_operation(total), get_params(total), total.aval.shape
        if len(shape) > 1 and math.prod(shape[:-1]) == self._num_rows:
            return _check_binary(self.evaluate(total, has_columns=True))
        if not name or not _can_count_to(self._num_rows, total.aval.dtype):
            raise UnknownValuesError
        if name == "scatter-add":
            return _check_binary(self._evaluate_scattered_terms(total))
        operand = total.operands[0].aval
        keeps_columns = (operand.shape or (1,))[-1] == (shape or (1,))[-1]
        if name == "convert_element_type" or (keeps_flat_order(total) and keeps_columns):
            return self.evaluate_terms(total.operands[0])
        if name == "reduce_sum" and operand.ndim - 1 not in params["axes"]:
            return self.evaluate_terms(total.operands[0])
        if operand.ndim != 1:
            raise UnknownValuesError
        terms = self.evaluate_terms(total.operands[0])
        terms = np.broadcast_to(terms, (*terms.shape[:-1], operand.size))
        if name == "reduce_sum":
            return terms.sum(-1, keepdims=True)
        if name == "cumsum" and not params["reverse"]:
            return terms.cumsum(-1)
        if name == "slice" and params["strides"] in (None, (1,)):
            return terms[..., params["start_indices"][0] : params["limit_indices"][0]]
        raise UnknownValuesError

    def _evaluate_scattered_terms(self, total: SymbolicArray) -> np.ndarray:
        """Handles ``zeros(E).at[indices].add(updates)``, which is how ``bincount`` counts."""
        zeros, indices, updates = total.operands
        params = get_params(total)
        is_histogram = (
            total.aval.ndim == 1
            and indices.aval.size == updates.aval.size == self._num_rows
            and params["dimension_numbers"].inserted_window_dims == (0,)
            and params["mode"] != jax.lax.GatherScatterMode.CLIP
        )
        if not is_histogram or evaluate_constant(zeros).any():
            raise UnknownValuesError
        is_hit = self.evaluate(indices) == np.arange(total.aval.size)
        return is_hit * _check_binary(self.evaluate(updates))

    def _evaluate_operation(self, array: SymbolicArray, has_columns: bool) -> np.ndarray:
        name, shape, operands = get_operation(array), array.aval.shape, array.operands
        if array.is_constant and array.aval.size == (shape[-1] if has_columns else 1):
            return evaluate_constant(array).reshape(-1)
        if name == "iota" and has_columns and get_params(array)["dimension"] == len(shape) - 1:
            return np.arange(shape[-1], dtype=array.aval.dtype)
        if array.equation and name in ELEMENTWISE_FUNCTIONS:
            # Floats only occur as counts, so a comparison of scores is a leaf.
            if array.aval.dtype == bool and is_float(operands[0].aval):
                raise UnknownValuesError
            values = (self._evaluate_operand(x, x.aval.shape, shape, has_columns) for x in operands)
            return fold(array.equation, values)
        if name == "broadcast_in_dim":
            expanded = get_expanded_shape(array)
            return self._evaluate_operand(operands[0], expanded, shape, has_columns)
        if keeps_flat_order(array) and (not has_columns or operands[0].aval.shape[-1] == shape[-1]):
            return self.evaluate(operands[0], has_columns)
        if name == "gather" and not has_columns and _is_vector_lookup(array):
            table, indices = evaluate_constant(operands[0]), self.evaluate(operands[1])
            if indices.min() >= 0 and indices.max() < len(table):
                return table[indices]
        raise UnknownValuesError

    def _evaluate_operand(
        self, operand: SymbolicArray, shape: Sequence[int], full: Sequence[int], has_columns: bool
    ) -> np.ndarray:
        """Evaluates an operand that is broadcast from ``shape`` to ``full``."""
        if has_columns and shape:
            has_columns, shape = shape[-1] > 1, shape[:-1]
        else:
            has_columns = False
        # The operand follows the rows if it is broadcast only along the last row dims.
        first = next((i for i, size in enumerate(shape) if size != full[i]), len(shape))
        if math.prod(shape[first:]) > 1:
            raise UnknownValuesError
        return self.evaluate(operand, has_columns)

    def _add_leaf(self, array: SymbolicArray) -> np.ndarray:
        values = _find_possible_values(array).astype(array.aval.dtype)
        if math.prod(x.size for x in (values, *self._leaves.values())) > _MAX_COMBINATIONS:
            raise UnknownValuesError
        self._leaves[array] = values.reshape(-1, *[1] * (len(self._leaves) + 1))
        return self._leaves[array]


def _find_possible_values(array: SymbolicArray) -> np.ndarray:
    """Returns a superset of the values in an array of integers or booleans."""
    name, params, operands = get_operation(array), get_params(array), array.operands
    if is_float(array.aval):
        raise UnknownValuesError
    if array.aval.dtype == bool:
        return np.array([False, True])
    if name in _SEARCHED_DIM_PARAMS and array.index == 1:
        return np.arange(operands[0].aval.shape[params.get(_SEARCHED_DIM_PARAMS[name], -1)])
    if name in ("argmax", "argmin"):
        return np.arange(operands[0].aval.shape[params["axes"][0]])
    if name == "iota":
        return np.arange(array.aval.shape[params["dimension"]])
    if name == "rem":
        divisors = _list_values(operands[1])
        if divisors[0] > 0 and (largest := int(divisors[-1])) < _MAX_COMBINATIONS:
            return np.arange(1 - largest, largest)
    if name == "sort":
        return _list_values(operands[array.index])
    if name in _MOVING_OPERATIONS:
        return np.unique(np.concatenate(list(map(_list_values, operands))))
    if name == "gather":
        indexed = [operands[0].aval.shape[x] for x in params["dimension_numbers"].start_index_map]
        indices = _list_values(operands[1])
        if indices.min() >= 0 and indices.max() < min(indexed) and max(params["slice_sizes"]) == 1:
            return _list_values(operands[0])
    return np.unique(evaluate_constant(array))


def _list_values(array: SymbolicArray) -> np.ndarray:
    """Like :func:`_find_possible_values`, but also for elementwise results; sorted."""
    return np.unique(_RowValues(array.aval.size).evaluate(array))


def _is_vector_lookup(gather: SymbolicArray) -> bool:
    table, indices = gather.operands
    is_scalar_slice = get_params(gather)["slice_sizes"] == (1,)
    return table.aval.ndim == 1 and is_scalar_slice and indices.aval.size == gather.aval.size


def _check_binary(terms: np.ndarray) -> np.ndarray:
    """Returns terms of 0 and 1 as integers. Other terms might not be summed exactly."""
    if not np.all((terms == 0) | (terms == 1)):
        raise UnknownValuesError
    return terms.astype(np.int32)


def _can_count_to(count: int, dtype: np.dtype) -> bool:
    """Checks whether a dtype represents all integers up to ``count``."""
    if jnp.issubdtype(dtype, jnp.floating):
        return count <= 2 ** (jnp.finfo(dtype).nmant + 1)
    return jnp.issubdtype(dtype, jnp.integer) and count <= jnp.iinfo(dtype).max
