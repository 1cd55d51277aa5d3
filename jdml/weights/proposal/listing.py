"""Formats a compact list of tensor names and shapes, for the error message of a failed ``load``.

Modules that differ only in the numbers in their paths, such as repeated layers, share one line.
"""

import collections
import math
from collections.abc import Iterator, Sequence

from jdml.weights.proposal.modules import (
    NUMBER,
    TensorTypes,
    get_numbers,
    get_template,
    split_name,
)


def format_listing(types: TensorTypes) -> list[str]:
    """Returns sorted lines such as ``layer.{0-5}.query.weight [8, 8], bias [8]``."""
    tensors = collections.defaultdict(list)
    for name in sorted(types, key=lambda name: (-len(types[name].shape), name)):
        ending = split_name(name).ending
        tensors[name.removesuffix(ending)].append(f"{ending} {list(types[name].shape)}")
    families = collections.defaultdict(list)
    for path in sorted(tensors, key=lambda path: (get_template(path), get_numbers(path))):
        families[get_template(path), ", ".join(tensors[path])].append(path)
    lines = [
        path + shapes for (_, shapes), paths in families.items() for path in _collapse_paths(paths)
    ]
    return sorted(lines, key=_natural_sort_key)


def _natural_sort_key(line: str) -> str:
    return NUMBER.sub(lambda number: number[0].zfill(9), line.replace("{", "").lower())


def _collapse_paths(paths: Sequence[str]) -> Iterator[str]:
    """Merges paths that differ only in their numbers into forms like ``layer.{0-5}.fc{1-2}``.

    Paths are merged only if every combination of the numbers exists. Otherwise they are split by
    the first number that varies, and each group is merged separately.
    """
    columns = [sorted(set(x)) for x in zip(*map(get_numbers, paths), strict=True)]
    if math.prod(map(len, columns)) <= len(paths):
        texts = iter(columns)
        yield NUMBER.sub(lambda number: _format_number_set(next(texts)) or number[0], paths[0])
        return
    position = next(n for n, column in enumerate(columns) if len(column) > 1)
    for value in columns[position]:
        yield from _collapse_paths([path for path in paths if get_numbers(path)[position] == value])


def _format_number_set(values: Sequence[int]) -> str | None:
    """Formats sorted numbers as ``{0-5}`` or ``{0,2,4}``; returns None for a single number."""
    if len(values) == 1:
        return None
    is_range = values[-1] - values[0] == len(values) - 1
    return f"{{{values[0]}-{values[-1]}}}" if is_range else f"{{{','.join(map(str, values))}}}"
