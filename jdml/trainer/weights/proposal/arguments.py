"""Infers the ``rename``, ``transpose``, ``reshape`` and ``skip`` arguments for a failed ``load``.

``propose_arguments`` pairs the tensors of the source (the file or checkpoint being loaded) with the
model's arrays, infers their layouts, and condenses the result into regular expressions.
``advice.py`` formats it for the error message. In this module, ``old`` is a name in the source, and
``new`` a name in the model.
"""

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
    """The tensors of a source or a model.

    Attributes:
      types: The type of each tensor, under each of its names.
      weights: The names of each distinct weight; a tied weight has several.
    """

    types: TensorTypes
    weights: Sequence[Sequence[str]]


class LoadProposal(NamedTuple):
    """Proposed arguments for ``load``. Except in ``rules``, patterns match the renamed names.

    Attributes:
      pairs: The tensors that would be loaded, with their names in the model.
      rules: The entries of ``rename``. Empty if the user's ``rename`` already works, and None if no
        patterns were found, so that every name must be listed.
      transpose: Patterns for kernels in PyTorch's layout, or a permutation for each pattern.
      uncertain: The names of the arrays for which it is unclear whether to transpose them.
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
    """Completes the user's ``given`` arguments; returns None if no tensor matches any array."""
    # 1. Apply the user's renaming and skips, and pair the remaining tensors.
    names = {old: given.translate_name(old) for old in source.types}
    source_types = {
        x: source.types[x] for x, new in names.items() if new and not given.skips([new])
    }
    model_types = {
        x: model.types[x] for weight in model.weights if not given.skips(weight) for x in weight
    }
    # If several tensors are renamed to the same name, the first one wins.
    already_matched = {
        new: old for old in reversed(source_types) if (new := names[old]) in model_types
    }
    pairs = pair_tensors(
        source_types, model_types, {old: new for new, old in already_matched.items() if new}
    )

    # 2. Infer each pair's dim order. The user's order wins if it fits the shapes, and pairs without
    # a layout are dropped.
    layouts = infer_layouts(
        {pair.source_name: pair.model_name for pair in pairs}, source_types, model_types
    )
    for old, new, *_ in pairs:
        shape = source_types[old].shape
        if given.specifies_order(new) and given.find_layout(
            old, shape, new, model_types[new].shape
        ):
            layouts[old] = TensorLayout(given.get_order(new, len(shape)))
    pairs = [pair for pair in pairs if pair.source_name in layouts]
    if not pairs:
        return None

    # 3. Choose the first renaming that works: the user's, generated patterns, or a list of all
    # names. `filled` has the model's names that get a value, including all names of tied weights.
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

    # 4. Describe the unpaired, reshaped and transposed tensors with patterns.
    unused = [names[x[0]] for x in source.weights if targets.keys().isdisjoint(x)]
    missing = [weight[0] for weight in model.weights if weight[0] not in filled]
    reshaped = {
        new
        for old, new in targets.items()
        if tuple(source_types[old].shape[dim] for dim in layouts[old].order)
        != model_types[new].shape
    }
    return LoadProposal(
        pairs,
        rules,
        _propose_transpose(targets, layouts, source_types),
        [new for old, new in targets.items() if layouts[old].is_uncertain],
        make_selection_patterns(reshaped, filled - reshaped),
        make_selection_patterns(
            {x for x in unused if x and x not in missing}, filled, with_prefixes=True
        ),
        make_selection_patterns(missing, filled, with_prefixes=True),
    )


def _propose_transpose(
    targets: Mapping[str, str], layouts: Mapping[str, TensorLayout], source: TensorTypes
) -> list[str] | dict[str, DimOrder]:
    """Returns patterns for the transposed tensors, with permutations unless all are PyTorch's."""
    orders = {new: layouts[old].order for old, new in targets.items()}
    transposed = {name for name, order in orders.items() if list(order) != sorted(order)}
    endings = {split_name(name).ending for name in transposed}
    # ``load`` warns of a square kernel among transposed ones, unless its order is specified.
    square = {new for old, new in targets.items() if is_square(source[old].shape)}
    chosen = transposed | {name for name in square if split_name(name).ending in endings}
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
    """Checks that ``names`` maps paired tensors to their targets, and that no others collide."""
    others = [name for old, name in names.items() if old not in targets and name is not None]
    are_distinct = len(set(others)) == len(others) and filled.isdisjoint(others)
    return are_distinct and all(names[old] == new for old, new in targets.items())
