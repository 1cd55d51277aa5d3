"""Lists the layers that ``stack`` could take out of a model's arrays.

The arrays below a prefix, such as ``layers/``, may be stacked if they have a common dim as long as
a list of layers in the source. Each array then also counts as ``layers/0/kernel`` and so on.
"""

import itertools
import re
from collections.abc import Collection, Iterator, Sequence

from jdml.tracing.components import group_by_each
from jdml.weights.assembly import without_dims
from jdml.weights.proposal.patterns import escape_pattern
from jdml.weights.proposal.tensors import (
    COLLECTION,
    LAYER_NUMBER,
    StackEntry,
    Tensor,
    find_varying_numbers,
    group_into_families,
)

_LAYER_DIMS = (0, 1, -1)


def list_layers(source: Sequence[Tensor], model: Sequence[Tensor]) -> list[Tensor]:
    """Returns the layers of all arrays that may be stacked, and the experts inside these layers."""
    numberings = set[tuple[int, ...]]()
    for family in group_into_families(source):
        numberings.update(tuple(sorted(set(x))) for x in find_varying_numbers(family).values())
    arrays = [array for array in model if not array.is_alias]
    layers = list[Tensor]()
    for numbers in sorted(numberings):
        unstacked = list(_unstack(arrays, _LAYER_DIMS, numbers))
        layers += unstacked
        for expert_numbers in sorted(numberings):
            layers += _unstack(unstacked, [0], expert_numbers)
    return layers


def _unstack(
    arrays: list[Tensor], dims: Sequence[int], numbers: tuple[int, ...]
) -> Iterator[Tensor]:
    """Yields the layers below the shortest prefixes whose arrays all have them in one dim."""
    by_prefix = group_by_each(arrays, _list_prefixes)
    taken = set[str]()
    for prefix in sorted(by_prefix, key=len):
        group = by_prefix[prefix]
        # Put the number after encoder/layers/, even if encoder/ holds nothing else.
        keys = [array.name[len(prefix) :].split("/") for array in group]
        if group[0].name in taken or all(len(x) > 2 and x[0] == keys[0][0] for x in keys):
            continue
        pattern = "^" + LAYER_NUMBER.sub(r"\\d+", escape_pattern(prefix))
        fitting = [dim for dim in dims if _is_stack(group, dim, len(numbers))]
        for array, dim in itertools.product(group, fitting):
            taken.add(array.name)
            whole_dim = dim + sum(outer.dim == 0 for outer in array.stack)
            stack = (*array.stack, StackEntry(pattern, whole_dim, numbers))
            shape = without_dims(array.shape, [dim % len(array.shape)])
            for number in numbers:
                name = f"{prefix}{number}/{array.name[len(prefix) :]}".removesuffix("/")
                yield array._replace(name=name, shape=shape, stack=stack)


def _list_prefixes(array: Tensor) -> list[str]:
    """Returns the starts of a name that lie beyond its collection and all its layer numbers."""
    name = array.name if array.role else f"{array.name}/"
    skipped = [*COLLECTION.finditer(name), *LAYER_NUMBER.finditer(name)]
    start = max((match.end() for match in skipped), default=0)
    return [name[: slash.end()] for slash in re.finditer("/", name) if slash.start() > start]


def _is_stack(arrays: Collection[Tensor], dim: int, size: int) -> bool:
    if not all(len(array.shape) > max(dim, 0) and array.shape[dim] == size for array in arrays):
        return False
    # Otherwise any table could pass for a stack of vectors.
    return any(len(array.shape) > 2 for array in arrays)
