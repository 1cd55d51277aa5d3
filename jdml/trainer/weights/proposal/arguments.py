"""The arguments of ``load`` that would fill a model from a source, as data."""

import collections
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from jdml.trainer.weights.proposal.layouts import Layout, Order, layouts_of
from jdml.trainer.weights.proposal.modules import Types, parts_of
from jdml.trainer.weights.proposal.pairing import Pair, pair_tensors
from jdml.trainer.weights.proposal.patterns import Rule, rename_rules, selecting
from jdml.trainer.weights.translation import (
    TensorTranslation,
    is_square,
    order_from_pytorch,
    substituted,
)


class Side(NamedTuple):
    """The tensors of a source or a model under all their names, and the names of each weight."""

    types: Types
    weights: Sequence[Sequence[str]]


class Proposal(NamedTuple):
    """The arguments. All patterns but those of ``rules`` are for the names after renaming.

    Attributes:
      pairs: The tensors that are loaded.
      rules: The table for ``rename``. It is empty if the user's own serves, and None if only a
        lookup of each name does.
      transpose: Patterns for PyTorch's kernels; or the axes for each pattern.
      doubtful: The arrays whose order is in doubt.
      reshape: Patterns for the tensors whose dims are split.
      unused: Patterns for the tensors that only the source has.
      missing: Patterns for the arrays that only the model has.
    """

    pairs: Sequence[Pair]
    rules: Sequence[Rule] | None
    transpose: list[str] | dict[str, Order]
    doubtful: list[str]
    reshape: list[str]
    unused: list[str]
    missing: list[str]


def propose(source: Side, model: Side, given: TensorTranslation) -> Proposal | None:
    """Completes what the user has ``given``; None if no tensor fits any array."""
    names = {old: given.renamed(old) for old in source.types}
    olds = {x: source.types[x] for x, new in names.items() if new and not given.skips([new])}
    news = {
        x: model.types[x] for weight in model.weights if not given.skips(weight) for x in weight
    }
    # Of several tensors that get one name, the first keeps it.
    holders = {new: old for old in reversed(olds) if (new := names[old]) in news}
    pairs = pair_tensors(olds, news, {old: new for new, old in holders.items() if new})

    layouts = layouts_of({pair.old: pair.new for pair in pairs}, olds, news)
    for old, new, *_ in pairs:
        shape = olds[old].shape
        if given.decides_order(new) and given.layout(old, shape, new, news[new].shape):
            layouts[old] = Layout(given.order(new, len(shape)))
    if not (pairs := [pair for pair in pairs if pair.old in layouts]):
        return None

    targets = {pair.old: pair.new for pair in pairs}
    paired = set(targets.values())
    filled = {x for weight in model.weights if not paired.isdisjoint(weight) for x in weight}
    rules: list[Rule] | None = []
    if not _renames_right(names, targets, filled):
        rules = rename_rules(pairs)
        table = {rule.pattern: rule.replacement for rule in rules}
        names = {old: substituted(table, old) for old in names}
        if not _renames_right(names, targets, filled):
            rules, names = None, {old: targets.get(old) for old in names}

    unused = [names[x[0]] for x in source.weights if targets.keys().isdisjoint(x)]
    missing = [weight[0] for weight in model.weights if weight[0] not in filled]
    split = {
        new
        for old, new in targets.items()
        if tuple(olds[old].shape[dim] for dim in layouts[old].order) != news[new].shape
    }
    return Proposal(
        pairs,
        rules,
        _transpose(targets, layouts, olds),
        [new for old, new in targets.items() if layouts[old].is_doubtful],
        selecting(split, filled - split),
        selecting({x for x in unused if x and x not in missing}, filled, with_prefixes=True),
        selecting(missing, filled, with_prefixes=True),
    )


def _transpose(
    targets: Mapping[str, str], layouts: Mapping[str, Layout], source: Types
) -> list[str] | dict[str, Order]:
    """Patterns for the transposed tensors, with axes if PyTorch's order does not serve all."""
    orders = {new: layouts[old].order for old, new in targets.items()}
    turned = {name for name, order in orders.items() if list(order) != sorted(order)}
    endings = {parts_of(name).ending for name in turned}
    # ``load`` warns of a square kernel among transposed ones, unless it is told its order.
    square = {new for old, new in targets.items() if is_square(source[old].shape)}
    chosen = turned | {name for name in square if parts_of(name).ending in endings}
    if all(orders[name] == order_from_pytorch(len(orders[name])) for name in chosen):
        return selecting(chosen, orders.keys() - chosen)
    groups = collections.defaultdict(set)
    for name in sorted(chosen):
        groups[orders[name]].add(name)
    return {"|".join(selecting(x, orders.keys() - x)): order for order, x in groups.items()}


def _renames_right(
    names: Mapping[str, str | None], targets: Mapping[str, str], filled: set[str]
) -> bool:
    """Whether the paired tensors get their targets, and no other gets in their way."""
    others = [name for old, name in names.items() if old not in targets and name is not None]
    are_apart = len(set(others)) == len(others) and filled.isdisjoint(others)
    return are_apart and all(names[old] == new for old, new in targets.items())
