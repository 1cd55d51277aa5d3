"""Finds the weights that a source ties, so that an export keeps them tied or says that it cannot.

A file may store a tied weight under each of its names, as ``wte.weight`` and ``lm_head.weight``.
Only their equal values show the tie. Only process 0 calls these functions.
"""

import itertools
import math
import re
from collections.abc import Collection, Mapping

import numpy as np

from jdml.tracing.components import group_by
from jdml.weight_files.write_arrays import block_bounds
from jdml.weights.loading.files import SliceableSource
from jdml.weights.loading.source import TensorInfo

# The names that transformers gives the tensors to which ``tie_word_embeddings`` applies.
OUTPUT_HEAD = re.compile(
    r"(lm_head|\b(embed_out|proj_out|vocab_projector|(predictions|lm_head)\.decoder))\.weight$"
)
_EMBEDDING = re.compile(r"embed|\bwte\b|\bshared\b")
_NUM_FIRST_VALUES = 4096  # values that are compared before the whole tensors


def find_copies(
    source: SliceableSource, loaded: Collection[str], others: Collection[str]
) -> dict[str, list[str]]:
    """Maps those of the tensors ``others`` that equal tensors in ``loaded`` to the latter."""

    def describe(name: str) -> tuple[TensorInfo, bytes]:
        return source.tensors[name], read_range(source, name, 0, _NUM_FIRST_VALUES).tobytes()

    types = {source.tensors[name] for name in others}
    similar = group_by([name for name in loaded if source.tensors[name] in types], describe)
    copies = {}
    for name in others if similar else ():
        candidates = similar.get(describe(name), [])
        is_short = math.prod(source.tensors[name].shape) <= _NUM_FIRST_VALUES
        if originals := [x for x in candidates if is_short or _are_equal(source, name, x)]:
            copies[name] = originals
    # Unrelated tensors may all be zeros or ones. Such a bias counts only if its matrix is tied.
    varied = {name for name in copies if not _is_constant(source, name)}
    modules = {name.rpartition(".")[0] for name in varied} - {""}
    return {
        name: originals
        for name, originals in copies.items()
        if name in varied or (len(originals) == 1 and name.rpartition(".")[0] in modules)
    }


def find_tied_tables(
    source: SliceableSource, shapes: Mapping[str, tuple[int, ...]]
) -> list[tuple[str, str]]:
    """Returns the pairs of embedding tables and output heads that the source ties.

    ``shapes`` has the exported tensors. An output head comes first in its pair.
    """
    matrices = [name for name, shape in shapes.items() if len(shape) == 2]
    heads = list(filter(OUTPUT_HEAD.search, matrices))
    tables = [name for name in matrices if _EMBEDDING.search(name) and name not in heads]

    def is_tied(first: str, second: str) -> bool:
        if source.aliases.get(first, first) == source.aliases.get(second, second):
            return True
        if not {first, second} <= source.tensors.keys():
            return first in heads  # a source without a head has tied it
        is_similar = source.tensors[first] == source.tensors[second]
        return is_similar and _are_equal(source, first, second) and not _is_constant(source, first)

    pairs = [*itertools.product(heads, tables), *itertools.combinations(tables, 2)]
    return [(a, b) for a, b in pairs if shapes[a] == shapes[b] and is_tied(a, b)]


def _are_equal(source: SliceableSource, first: str, second: str) -> bool:
    return all(
        np.array_equal(read_range(source, first, *bounds), read_range(source, second, *bounds))
        for bounds in _list_blocks(source, first)
    )


def _is_constant(source: SliceableSource, name: str) -> bool:
    value = read_range(source, name, 0, 1)
    return all((read_range(source, name, *x) == value).all() for x in _list_blocks(source, name))


def _list_blocks(source: SliceableSource, name: str) -> list[tuple[int, int]]:
    """Returns a short range of elements, which usually decides, and ranges that cover them all."""
    size = math.prod(source.tensors[name].shape)
    return [(0, _NUM_FIRST_VALUES), *block_bounds(size, 4 * size)]


def read_range(source: SliceableSource, name: str, start: int, stop: int) -> np.ndarray:
    """Reads a range of a tensor's elements, in row-major order."""
    size = math.prod(source.tensors[name].shape)
    return source.read_values(name, (size,), (slice(start, min(stop, size)),))
