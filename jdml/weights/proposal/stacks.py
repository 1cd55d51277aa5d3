"""Guesses which arrays of a model stack the layers or experts that a source has one by one.

The arrays below a prefix, such as ``layers/``, are stacked if they share the size of a dim, and
fit the source's numbered tensors without it. The rest of the proposal then sees one array for each
layer, named ``layers/0/kernel`` and so on. A second round finds the experts inside such layers.
"""

import collections
import functools
import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import NamedTuple

from jdml.weights.assembly import without_dims
from jdml.weights.grouping import StackedAxis
from jdml.weights.proposal.layouts import find_matching_orders
from jdml.weights.proposal.modules import TensorType, TensorTypes, get_numbers, get_template
from jdml.weights.proposal.patterns import escape_pattern

_USUAL_KEY = re.compile(r"(layer|block|expert|scan|\bh\b)[^/]*/$", re.IGNORECASE)


class GuessedStack(NamedTuple):
    """Arrays that stack tensors along one of their dims.

    Attributes:
      axis: Their prefix and that dim, which does not count the dims of an outer stack.
      names: The arrays.
      level: Which of the varying numbers in the source's names counts the layers.
      numbers: Its values.
    """

    axis: StackedAxis
    names: Sequence[str]
    level: int
    numbers: Sequence[int]


def find_varying_numbers(names: Collection[str]) -> dict[str, tuple[int, ...]]:
    """Returns the numbers of each name that differ from those of otherwise equal names."""
    families = collections.defaultdict(list)
    for name in names:
        families[get_template(name)].append(name)
    varying: dict[str, tuple[int, ...]] = {}
    for family in families.values():
        columns = zip(*map(get_numbers, family), strict=True)
        rows = zip(*(column for column in columns if len(set(column)) > 1), strict=True)
        varying.update(zip(family, rows, strict=False))
    return varying


def guess_stacks(
    source: TensorTypes,
    model: TensorTypes,
    level: int,
    outer: Collection[str],
    given: Collection[tuple[str, int]],
) -> list[GuessedStack]:
    """Returns the stacks among a model's arrays, of which no two share an array.

    Args:
      source, model: The tensors, and the arrays without the dims of any outer stack.
      level: 0 for layers, and 1 for the experts inside them.
      outer: The prefixes of any outer stacks, within which these must lie.
      given: The prefixes and dims that the user has chosen, which win a tie.
    """
    counted: dict[str, set[int]] = collections.defaultdict(set)
    layer_types = set()
    for name, numbers in find_varying_numbers(source).items():
        if len(numbers) > level:
            counted[get_template(name)].add(numbers[level])
            layer_types.add(source[name])
    numbers_by_count = {len(numbers): sorted(numbers) for numbers in counted.values()}
    is_layer = functools.cache(functools.partial(_fits_any, layer_types))
    is_tensor = functools.cache(functools.partial(_fits_any, set(source.values())))

    ranked = []
    for prefix, names, dim in _list_candidates(model, outer):
        size = model[names[0]].shape[dim]
        if not 1 < size <= max(numbers_by_count, default=0):
            continue
        layers = [remove_dim(model[name], dim) for name in names]
        has_usual_key = bool(_USUAL_KEY.search(prefix))
        # Otherwise a new head could pass for a stack of biases.
        if not (level or has_usual_key or any(len(layer.shape) > 1 for layer in layers)):
            continue
        # The right count alone is weak evidence, as for layers whose tensors are fused.
        weak = 0.5 if size in numbers_by_count else 0
        score = sum(1 if is_layer(layer) else weak for layer in layers)
        score -= sum(is_tensor(model[name]) for name in names)
        if score > (0 if weak else len(names) / 2):
            # A model with fewer layers gets the first ones.
            count = min(count for count in numbers_by_count if count >= size)
            axis = StackedAxis(f"^{escape_pattern(prefix)}", prefix, dim)
            rank = score, (prefix, dim) in given, has_usual_key
            ranked.append((rank, GuessedStack(axis, names, level, numbers_by_count[count][:size])))

    stacks, taken = [], set[str]()
    for _, stack in sorted(ranked, key=lambda candidate: candidate[0], reverse=True):
        if taken.isdisjoint(stack.names):
            stacks.append(stack)
            taken.update(stack.names)
    return stacks


def remove_dim(array: TensorType, dim: int) -> TensorType:
    """Returns the type of one layer of an array."""
    return array._replace(shape=without_dims(array.shape, [dim % len(array.shape)]))


def _list_candidates(
    model: Mapping[str, TensorType], outer: Collection[str]
) -> Iterator[tuple[str, list[str], int]]:
    """Yields each prefix and its arrays with each dim in which these have one size."""
    by_prefix = collections.defaultdict(list)
    for name in model:
        for separator in re.finditer("^|[./]", f"{name}/"):
            by_prefix[f"{name}/"[: separator.end()]].append(name)
    for prefix, names in by_prefix.items():
        is_inside = any(prefix.startswith(other) and prefix != other for other in outer)
        if outer and not is_inside:
            continue
        ndim = min(len(model[name].shape) for name in names)
        for dim in (*range(ndim), *range(-1, -ndim - 1, -1)):
            if len({model[name].shape[dim] for name in names}) == 1:
                yield prefix, names, dim


def _fits_any(tensors: Collection[TensorType], array: TensorType) -> bool:
    """Checks whether a tensor gives the array. A vector would be reshaped to too many."""
    candidates = (x for x in tensors if len(x.shape) > 1 or x.shape == array.shape)
    return any(find_matching_orders(tensor, array, "") for tensor in candidates)
