"""Pairs the modules of a source with those of a model, by layer numbers, sizes and words.

Two families can be a pair if their members fit one by one. The largest families go first, so that
all layers get the same answer. Among families of one size, the assignment with the most evidence
wins. A pair is a tie if an assignment without it has as much evidence.
"""

import collections
import functools
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

import numpy as np
from scipy.optimize import linear_sum_assignment

from jdml.trainer.weights.proposal.layouts import find_matching_orders, get_conventional_order
from jdml.trainer.weights.proposal.modules import (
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
from jdml.trainer.weights.proposal.words import NameAnalyzer, NameFeatures

_MAX_CANDIDATES = 100_000
"""More pairs of families are not compared, because finding their ties would take minutes."""
_TIE_BREAK_WEIGHT = 1e-4  # the weight of a hint, which must never add up to a piece of evidence

_ModuleSignature = tuple[tuple[str, str, TensorType], ...]
"""The role, ending and type of each tensor of a module."""


class TensorPair(NamedTuple):
    """A tensor of the source, and the model's array for it.

    Attributes:
      old, new: Their names.
      rival: In a tie, the other module that could take the place of one of them.
      is_by_size: Whether nothing but their sizes speaks for the pair.
    """

    source_name: str
    model_name: str
    alternative: str | None = None
    is_by_size: bool = False


class _CandidateFamilies(NamedTuple):
    """Families of one size, and the evidence from their shapes; 0 where two do not fit."""

    source_families: list[ModuleFamily]
    model_families: list[ModuleFamily]
    scores: np.ndarray


def pair_tensors(
    source: TensorTypes, model: TensorTypes, given: Mapping[str, str]
) -> list[TensorPair]:
    """Pairs as many tensors as it can. The ``given`` pairs stay, even if their shapes differ."""
    olds, news = group_into_modules(source), group_into_modules(model)
    of_source, of_model = NameAnalyzer(olds, news), NameAnalyzer(news, olds)
    pairs = {old: TensorPair(old, new) for old, new in given.items()}
    taken = set(given.values())

    def add(
        old: TensorModule, new: TensorModule, rival: str | None = None, is_by_size: bool = False
    ) -> None:
        for role, name in old.tensors.items():
            if role in new.tensors and name not in pairs and new.tensors[role] not in taken:
                pairs[name] = TensorPair(name, new.tensors[role], rival, is_by_size)
                taken.add(new.tensors[role])

    owners = {name: module for module in news for name in module.tensors.values()}
    for module in olds:
        for name in given.keys() & module.tensors.values():
            add(module, owners[given[name]])
    while True:
        olds = [x for x in olds if pairs.keys().isdisjoint(x.tensors.values())]
        news = [x for x in news if taken.isdisjoint(x.tensors.values())]
        if (found := next(_find_candidates(olds, news, source, model), None)) is None:
            return list(pairs.values())
        words = (
            list(map(of_source.get_features, found.source_families)),
            list(map(of_model.get_features, found.model_families)),
        )
        for row, column, rival in _assign(found, *words):
            has_no_word = words[0][row].distinctive.isdisjoint(words[1][column].distinctive)
            for old, new in zip(
                found.source_families[row], found.model_families[column], strict=True
            ):
                add(
                    old, new, rival, is_by_size=has_no_word and len(found.source_families[row]) == 1
                )


def _find_candidates(
    olds: Sequence[TensorModule],
    news: Sequence[TensorModule],
    source: TensorTypes,
    model: TensorTypes,
) -> Iterator[_CandidateFamilies]:
    """For each size of family, from the largest, the families that fit one of the other side."""
    by_size: dict[int, tuple[list[ModuleFamily], list[ModuleFamily]]] = collections.defaultdict(
        lambda: ([], [])
    )
    for side, modules in enumerate((olds, news)):
        for family in find_families(modules):
            by_size[len(family)][side].append(family)
    for _, (rows, columns) in sorted(by_size.items(), reverse=True):
        if not (rows and columns):
            continue
        of_rows, row_kinds = _index_signatures(rows, source)
        of_columns, column_kinds = _index_signatures(columns, model)
        by_kind = np.array(
            [[_score_families(old, new) for new in column_kinds] for old in row_kinds]
        )
        kept_rows = np.flatnonzero(by_kind[of_rows].any(axis=1))
        kept_columns = np.flatnonzero(by_kind[:, of_columns].any(axis=0))
        if 0 < len(kept_rows) * len(kept_columns) <= _MAX_CANDIDATES:
            evidence = by_kind[np.ix_(of_rows[kept_rows], of_columns[kept_columns])]
            yield _CandidateFamilies(
                [rows[i] for i in kept_rows], [columns[i] for i in kept_columns], evidence
            )


class _FamilySignature(NamedTuple):
    """All that decides whether a family fits another."""

    signatures: tuple[_ModuleSignature, ...]
    numbering: tuple[tuple[int, ...], ...]


def _index_signatures(
    families: Sequence[ModuleFamily], types: TensorTypes
) -> tuple[np.ndarray, list[_FamilySignature]]:
    """For each family the index of its kind, and the distinct kinds."""

    def signature(module: TensorModule) -> _ModuleSignature:
        return tuple((role, split_name(x).ending, types[x]) for role, x in module.tensors.items())

    kinds: dict[_FamilySignature, int] = {}
    own = (
        _FamilySignature(tuple(map(signature, family)), get_numbering(family))
        for family in families
    )
    return np.array([kinds.setdefault(kind, len(kinds)) for kind in own]), list(kinds)


def _score_families(old: _FamilySignature, new: _FamilySignature) -> int:
    # Stages of layers may be one list of layers on the other side, if their widths confirm it. But
    # twelve layers with one norm are not six layers with two.
    if old.numbering != new.numbering and len(set(old.signatures)) == 1:
        return 0
    return min(map(_score_shapes, old.signatures, new.signatures))


@functools.lru_cache(4096)
def _score_shapes(old: _ModuleSignature, new: _ModuleSignature) -> int:
    """0 if two modules do not fit; else 1, and 1 each for equal roles and for the usual layout."""
    olds, news = ({role for role, *_ in signature} for signature in (old, new))
    is_usual = True
    if olds.isdisjoint(news) or ("weight" in olds) != ("weight" in news):
        return 0
    for role, old_ending, old_type in old:
        for new_ending, new_type in (x[1:] for x in new if x[0] == role):
            if not (orders := find_matching_orders(old_type, new_type, new_ending)):
                return 0
            is_usual &= (
                get_conventional_order(old_ending, new_ending, len(old_type.shape)) in orders
            )
    return 1 + (olds == news) + is_usual


def _assign(
    candidates: _CandidateFamilies, olds: Sequence[NameFeatures], news: Sequence[NameFeatures]
) -> Iterator[tuple[int, int, str | None]]:
    """The row and the column of each pair, and its rival if it is a tie."""
    fits = candidates.scores > 0
    shared = np.array([[len(old.distinctive & new.distinctive) for new in news] for old in olds])
    hints = np.array([[_score_tie_break(old, new) for new in news] for old in olds])
    evidence = fits * (candidates.scores + shared)
    best = _solve_assignment(evidence + fits * _TIE_BREAK_WEIGHT * hints)
    total = sum(evidence[pair] for pair in best.items())
    for row, column in best.items():
        without = evidence.copy()
        without[row, column] = 0
        other, rival = _solve_assignment(without), None
        if sum(evidence[pair] for pair in other.items()) == total:
            rivals = [candidates.source_families[x] for x, y in other.items() if y == column]
            rival = _format_family(
                rivals[0] if rivals else candidates.model_families[other.get(row, column)]
            )
        yield row, column, rival


def _score_tie_break(old: NameFeatures, new: NameFeatures) -> float:
    """Breaks a tie in favor of the same place in the layer, and of names with few other words."""
    unlike = len(old.distinctive ^ new.distinctive) + len(old.generic ^ new.generic)
    return old.position_hint * new.position_hint + 1 / (1 + unlike)


def _solve_assignment(scores: np.ndarray) -> dict[int, int]:
    """The column for each row in the assignment with the largest sum, without pairs of score 0."""
    rows, columns = linear_sum_assignment(scores, maximize=True)
    return {int(x): int(y) for x, y in zip(rows, columns, strict=True) if scores[x, y] > 0}


def _format_family(family: ModuleFamily) -> str:
    """The path of a family, with ``#`` in each part that differs between its members."""
    first, last = (module.path.replace(".", "/").split("/") for module in (family[0], family[-1]))
    parts = (x if x == y else get_template(x) for x, y in zip(first, last, strict=True))
    return ("." if "." in family[0].path else "/").join(parts)
