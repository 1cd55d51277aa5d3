"""Guesses which tensors of a weight file correspond to which arrays of a model.

This is part of proposing arguments for a failed ``load``. A *module* is the set of tensors of one
layer, and a *family* is a set of modules that differ only in their numbers, such as
``layer.#.query``. Below, ``old`` refers to the source (the file), and ``new`` to the model.

Two families can be paired if the shapes of their members match one by one. The largest families are
paired first, so that all layers are treated consistently. Among families of one size, each possible
pair gets a score from its shapes and the words shared by its names, and a linear assignment
maximizes the total. A pair is ambiguous (a *tie*) if an assignment without it has the same total.
"""

import collections
import functools
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

import numpy as np
from scipy.optimize import linear_sum_assignment

from jdml.weights.proposal.layouts import find_matching_orders, get_conventional_order
from jdml.weights.proposal.modules import (
    ModuleFamily,
    TensorModule,
    TensorType,
    TensorTypes,
    find_families,
    get_numbering,
    get_template,
    group_into_modules,
    split_name,
)
from jdml.weights.proposal.words import NameAnalyzer, NameFeatures

_MAX_CANDIDATES = 100_000
"""The most pairs of families to compare at once; finding ties among more would take minutes."""
_TIE_BREAK_WEIGHT = 1e-4  # small enough that tie-breakers never add up to a full point

_ModuleSignature = tuple[tuple[str, str, TensorType], ...]
"""The role (such as weight or bias), last name component and type of each tensor of a module."""


class TensorPair(NamedTuple):
    """A tensor of the source, and the model's array that it should be loaded into.

    Attributes:
      source_name, model_name: Their names.
      alternative: In a tie, another module that would match equally well.
      is_by_size: Whether only the shapes support the pair, because the names share no word.
      may_alternate: Whether the tensor stays fused, in a layout that the model may not expect.
    """

    source_name: str
    model_name: str
    alternative: str | None = None
    is_by_size: bool = False
    may_alternate: bool = False


class _CandidateFamilies(NamedTuple):
    """Families of one size, and a ``[source, model]`` matrix of shape scores (0 for no match)."""

    source_families: list[ModuleFamily]
    model_families: list[ModuleFamily]
    scores: np.ndarray


def pair_tensors(
    source: TensorTypes, model: TensorTypes, given: Mapping[str, str]
) -> list[TensorPair]:
    """Pairs as many tensors as possible.

    ``given`` maps source names to model names. These pairs are kept even if their shapes differ.
    """
    source_modules, model_modules = group_into_modules(source), group_into_modules(model)
    source_analyzer = NameAnalyzer(source_modules, model_modules)
    model_analyzer = NameAnalyzer(model_modules, source_modules)
    pairs = {old: TensorPair(old, new) for old, new in given.items()}
    taken = set(given.values())

    def add(
        old: TensorModule,
        new: TensorModule,
        alternative: str | None = None,
        is_by_size: bool = False,
    ) -> None:
        for role, name in old.tensors.items():
            if role in new.tensors and name not in pairs and new.tensors[role] not in taken:
                pairs[name] = TensorPair(name, new.tensors[role], alternative, is_by_size)
                taken.add(new.tensors[role])

    # A given pair also pairs the other tensors of its two modules, such as their biases.
    owners = {name: module for module in model_modules for name in module.tensors.values()}
    for module in source_modules:
        for name in given.keys() & module.tensors.values():
            add(module, owners[given[name]])
    # Each iteration regroups the unpaired modules, and pairs the largest families that match.
    while True:
        source_modules = [x for x in source_modules if pairs.keys().isdisjoint(x.tensors.values())]
        model_modules = [x for x in model_modules if taken.isdisjoint(x.tensors.values())]
        candidates = next(_find_candidates(source_modules, model_modules, source, model), None)
        if candidates is None:
            return list(pairs.values())
        source_words = list(map(source_analyzer.get_features, candidates.source_families))
        model_words = list(map(model_analyzer.get_features, candidates.model_families))
        for row, column, alternative in _assign(candidates, source_words, model_words):
            has_no_word = source_words[row].distinctive.isdisjoint(model_words[column].distinctive)
            for old, new in zip(
                candidates.source_families[row], candidates.model_families[column], strict=True
            ):
                add(
                    old,
                    new,
                    alternative,
                    is_by_size=has_no_word and len(candidates.source_families[row]) == 1,
                )


def _find_candidates(
    olds: Sequence[TensorModule],
    news: Sequence[TensorModule],
    source: TensorTypes,
    model: TensorTypes,
) -> Iterator[_CandidateFamilies]:
    """Yields the families that match any on the other side, grouped by size, largest first.

    A size with more than ``_MAX_CANDIDATES`` possible pairs is skipped.
    """
    by_size: dict[int, tuple[list[ModuleFamily], list[ModuleFamily]]] = collections.defaultdict(
        lambda: ([], [])
    )
    for side, modules in enumerate((olds, news)):
        for family in find_families(modules):
            by_size[len(family)][side].append(family)
    for _, (rows, columns) in sorted(by_size.items(), reverse=True):
        if not (rows and columns):
            continue
        row_ids, row_signatures = _index_signatures(rows, source)
        column_ids, column_signatures = _index_signatures(columns, model)
        by_signature = np.array(
            [[_score_families(old, new) for new in column_signatures] for old in row_signatures]
        )
        kept_rows = np.flatnonzero(by_signature[row_ids].any(axis=1))
        kept_columns = np.flatnonzero(by_signature[:, column_ids].any(axis=0))
        if 0 < len(kept_rows) * len(kept_columns) <= _MAX_CANDIDATES:
            scores = by_signature[np.ix_(row_ids[kept_rows], column_ids[kept_columns])]
            yield _CandidateFamilies(
                [rows[i] for i in kept_rows], [columns[i] for i in kept_columns], scores
            )


class _FamilySignature(NamedTuple):
    """The properties of a family that determine whether it matches another family."""

    signatures: tuple[_ModuleSignature, ...]
    numbering: tuple[tuple[int, ...], ...]


def _index_signatures(
    families: Sequence[ModuleFamily], types: TensorTypes
) -> tuple[np.ndarray, list[_FamilySignature]]:
    """Returns each family's index into the list of distinct signatures, and that list."""

    def signature(module: TensorModule) -> _ModuleSignature:
        return tuple((role, split_name(x).ending, types[x]) for role, x in module.tensors.items())

    indices: dict[_FamilySignature, int] = {}
    signatures = (
        _FamilySignature(tuple(map(signature, family)), get_numbering(family))
        for family in families
    )
    return np.array([indices.setdefault(key, len(indices)) for key in signatures]), list(indices)


def _score_families(old: _FamilySignature, new: _FamilySignature) -> int:
    """Returns the lowest shape score among corresponding members; 0 means no match."""
    # Nested numbering (stage, layer) may match a flat list of layers, but only if varying shapes
    # confirm it. Twelve layers with one norm each must not match six layers with two.
    if old.numbering != new.numbering and len(set(old.signatures)) == 1:
        return 0
    return min(map(_score_shapes, old.signatures, new.signatures))


@functools.lru_cache(4096)
def _score_shapes(old: _ModuleSignature, new: _ModuleSignature) -> int:
    """Returns 0 if two modules do not match, and otherwise a score from 1 to 3.

    Having the same roles and having the conventional layout each add one point.
    """
    old_roles, new_roles = ({role for role, *_ in signature} for signature in (old, new))
    is_conventional = True
    if old_roles.isdisjoint(new_roles) or ("weight" in old_roles) != ("weight" in new_roles):
        return 0
    for role, old_ending, old_type in old:
        for new_ending, new_type in (x[1:] for x in new if x[0] == role):
            if not (orders := find_matching_orders(old_type, new_type, new_ending)):
                return 0
            is_conventional &= (
                get_conventional_order(old_ending, new_ending, len(old_type.shape)) in orders
            )
    return 1 + (old_roles == new_roles) + is_conventional


def _assign(
    candidates: _CandidateFamilies, olds: Sequence[NameFeatures], news: Sequence[NameFeatures]
) -> Iterator[tuple[int, int, str | None]]:
    """Yields ``(source index, model index, name of a tied alternative or None)`` for each pair."""
    fits = candidates.scores > 0
    shared_words = np.array(
        [[len(old.distinctive & new.distinctive) for new in news] for old in olds]
    )
    tie_breaks = np.array([[_score_tie_break(old, new) for new in news] for old in olds])
    scores = fits * (candidates.scores + shared_words)
    best = _solve_assignment(scores + fits * _TIE_BREAK_WEIGHT * tie_breaks)
    total = sum(scores[pair] for pair in best.items())
    for row, column in best.items():
        # Detect a tie by solving again without this pair, ignoring the tie-breakers.
        without_pair = scores.copy()
        without_pair[row, column] = 0
        runner_up, alternative = _solve_assignment(without_pair), None
        if sum(scores[pair] for pair in runner_up.items()) == total:
            # Name the source that takes this pair's target, or else this source's new target.
            competitors = [
                candidates.source_families[x] for x, y in runner_up.items() if y == column
            ]
            alternative = _format_family(
                competitors[0]
                if competitors
                else candidates.model_families[runner_up.get(row, column)]
            )
        yield row, column, alternative


def _score_tie_break(old: NameFeatures, new: NameFeatures) -> float:
    """Returns a score that favors a similar position in the layer, and few differing words."""
    num_different = len(old.distinctive ^ new.distinctive) + len(old.generic ^ new.generic)
    return old.position_hint * new.position_hint + 1 / (1 + num_different)


def _solve_assignment(scores: np.ndarray) -> dict[int, int]:
    """Returns ``{row: column}`` with the largest total score, omitting pairs that score 0."""
    rows, columns = linear_sum_assignment(scores, maximize=True)
    return {int(x): int(y) for x, y in zip(rows, columns, strict=True) if scores[x, y] > 0}


def _format_family(family: ModuleFamily) -> str:
    """Returns the family's path, with ``#`` in each component that differs between its members."""
    first, last = (module.path.replace(".", "/").split("/") for module in (family[0], family[-1]))
    parts = (x if x == y else get_template(x) for x, y in zip(first, last, strict=True))
    return ("." if "." in family[0].path else "/").join(parts)
