"""The arguments of ``load`` that would fill a model from a source, as data."""

import collections
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from jdml.trainer.weights.proposal.layouts import DimOrder, TensorLayout, infer_layouts
from jdml.trainer.weights.proposal.modules import TensorTypes, split_name
from jdml.trainer.weights.proposal.pairing import TensorPair, pair_tensors
from jdml.trainer.weights.proposal.patterns import (
    RenameRule,
    make_rename_rules,
    make_selection_patterns,
)
from jdml.trainer.weights.translation import (
    TensorTranslation,
    apply_substitutions,
    is_square,
    order_from_pytorch,
)


class TensorCatalog(NamedTuple):
    """The tensors of a source or a model under all their names, and the names of each weight."""

    types: TensorTypes
    weights: Sequence[Sequence[str]]


class LoadProposal(NamedTuple):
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

    pairs: Sequence[TensorPair]
    rules: Sequence[RenameRule] | None
    transpose: list[str] | dict[str, DimOrder]
    uncertain: list[str]
    reshape: list[str]
    unused: list[str]
    missing: list[str]


def propose_arguments(
    source: TensorCatalog, model: TensorCatalog, given: TensorTranslation
) -> LoadProposal | None:
    """Completes what the user has ``given``; None if no tensor fits any array."""
    names = {old: given.translate_name(old) for old in source.types}
    olds = {x: source.types[x] for x, new in names.items() if new and not given.skips([new])}
    news = {
        x: model.types[x] for weight in model.weights if not given.skips(weight) for x in weight
    }
    # Of several tensors that get one name, the first keeps it.
    holders = {new: old for old in reversed(olds) if (new := names[old]) in news}
    pairs = pair_tensors(olds, news, {old: new for new, old in holders.items() if new})

    layouts = infer_layouts({pair.source_name: pair.model_name for pair in pairs}, olds, news)
    for old, new, *_ in pairs:
        shape = olds[old].shape
        if given.specifies_order(new) and given.find_layout(old, shape, new, news[new].shape):
            layouts[old] = TensorLayout(given.get_order(new, len(shape)))
    if not (pairs := [pair for pair in pairs if pair.source_name in layouts]):
        return None

    targets = {pair.source_name: pair.model_name for pair in pairs}
    paired = set(targets.values())
    filled = {x for weight in model.weights if not paired.isdisjoint(weight) for x in weight}
    rules: list[RenameRule] | None = []
    if not _is_valid_renaming(names, targets, filled):
        rules = make_rename_rules(pairs)
        table = {rule.pattern: rule.replacement for rule in rules}
        names = {old: apply_substitutions(table, old) for old in names}
        if not _is_valid_renaming(names, targets, filled):
            rules, names = None, {old: targets.get(old) for old in names}

    unused = [names[x[0]] for x in source.weights if targets.keys().isdisjoint(x)]
    missing = [weight[0] for weight in model.weights if weight[0] not in filled]
    split = {
        new
        for old, new in targets.items()
        if tuple(olds[old].shape[dim] for dim in layouts[old].order) != news[new].shape
    }
    return LoadProposal(
        pairs,
        rules,
        _propose_transpose(targets, layouts, olds),
        [new for old, new in targets.items() if layouts[old].is_uncertain],
        make_selection_patterns(split, filled - split),
        make_selection_patterns(
            {x for x in unused if x and x not in missing}, filled, with_prefixes=True
        ),
        make_selection_patterns(missing, filled, with_prefixes=True),
    )


def _propose_transpose(
    targets: Mapping[str, str], layouts: Mapping[str, TensorLayout], source: TensorTypes
) -> list[str] | dict[str, DimOrder]:
    """Patterns for the transposed tensors, with axes if PyTorch's order does not serve all."""
    orders = {new: layouts[old].order for old, new in targets.items()}
    turned = {name for name, order in orders.items() if list(order) != sorted(order)}
    endings = {split_name(name).ending for name in turned}
    # ``load`` warns of a square kernel among transposed ones, unless it is told its order.
    square = {new for old, new in targets.items() if is_square(source[old].shape)}
    chosen = turned | {name for name in square if split_name(name).ending in endings}
    if all(orders[name] == order_from_pytorch(len(orders[name])) for name in chosen):
        return make_selection_patterns(chosen, orders.keys() - chosen)
    groups = collections.defaultdict(set)
    for name in sorted(chosen):
        groups[orders[name]].add(name)
    return {
        "|".join(make_selection_patterns(x, orders.keys() - x)): order
        for order, x in groups.items()
    }


def _is_valid_renaming(
    names: Mapping[str, str | None], targets: Mapping[str, str], filled: set[str]
) -> bool:
    """Whether the paired tensors get their targets, and no other gets in their way."""
    others = [name for old, name in names.items() if old not in targets and name is not None]
    are_apart = len(set(others)) == len(others) and filled.isdisjoint(others)
    return are_apart and all(names[old] == new for old, new in targets.items())
