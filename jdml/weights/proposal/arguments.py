"""Infers ``rename``, ``transpose`` and the other arguments for a failed ``load``.

``propose_arguments`` pairs the tensors of the source (the file or checkpoint being loaded) with the
model's arrays, infers their layouts, and condenses the result into regular expressions.
``advice.py`` formats it for the error message. In this module, ``old`` is a name in the source, and
``new`` a name in the model.
"""

import collections
import dataclasses
import math
from collections.abc import Iterator, Mapping, Sequence, Set
from typing import Any, NamedTuple

from jdml.weights.proposal.fused_layouts import find_num_groups, may_alternate
from jdml.weights.proposal.growth import infer_types_before_growth
from jdml.weights.proposal.layouts import DimOrder, TensorPermutation, infer_layouts
from jdml.weights.proposal.modules import TensorTypes, split_name
from jdml.weights.proposal.pairing import TensorPair, pair_tensors
from jdml.weights.proposal.patterns import (
    RenameRule,
    make_rename_rules,
    make_selection_patterns,
)
from jdml.weights.proposal.subtrees import find_prefix_rules
from jdml.weights.proposal.views import View, list_views
from jdml.weights.translation import (
    TensorTranslation,
    apply_substitutions,
    is_square,
    order_from_pytorch,
    selects,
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
      stack: The dim for each pattern of ``stack``.
      split: The entries of ``split``.
      open_split: The patterns of ``split`` whose layout is unknown, each with the side that is
        fused, ``"source"`` or ``"model"``.
      transpose: Patterns for kernels in PyTorch's layout, or a permutation for each pattern.
      open_transpose: The patterns of ``transpose`` whose permutation is unknown.
      reshape: Patterns for the tensors whose dims are split.
      grow: Patterns for the arrays that are larger than their tensors.
      unused: Patterns for the tensors that only the source has.
      missing: Patterns for the arrays that only the model has.
    """

    pairs: Sequence[TensorPair]
    rules: Sequence[RenameRule] | None
    stack: dict[str, int]
    split: dict[str, Sequence[str]]
    open_split: dict[str, str]
    transpose: list[str] | dict[str, DimOrder]
    open_transpose: list[str]
    reshape: list[str]
    grow: list[str]
    unused: list[str]
    missing: list[str]


class _Pairing(NamedTuple):
    """The pairs in a view, their layouts, the rules for prefixes, and the arrays that grow."""

    view: View
    pairs: list[TensorPair]
    layouts: dict[str, TensorPermutation]
    prefix_rules: list[RenameRule]
    grown: set[str]


def propose_arguments(
    source: TensorCatalog, model: TensorCatalog, given: TensorTranslation, config: Mapping[str, Any]
) -> LoadProposal | None:
    """Completes the user's ``given`` arguments; returns None if no tensor matches any array.

    ``config`` has the fields of the source's ``config.json``.
    """
    names = {old: given.translate_name(old) for old in source.types}
    source_types = {
        x: source.types[x] for x, new in names.items() if new and not given.skips([new])
    }
    model_types = {
        x: model.types[x] for weight in model.weights if not given.skips(weight) for x in weight
    }
    # Of the views that fill the most values, take the simplest.
    best, most_filled = None, -1
    for view in list_views(source_types, model_types, names, given):
        pairing = _pair_view(view, model, given)
        paired = {array for pair in pairing.pairs for array in view.arrays[pair.model_name]}
        num_filled = sum(math.prod(model_types[array].shape) for array in paired)
        if paired and num_filled > most_filled:
            best, most_filled = pairing, num_filled
        if all(x[0] not in model_types or not paired.isdisjoint(x) for x in model.weights):
            break
    if best is None:
        return None
    best = best._replace(pairs=[_mark_if_fused(pair, best.view, config) for pair in best.pairs])
    split, open_split = _propose_split(best, given, config)
    return _describe(best, source, model, names, split, open_split)


def _pair_view(view: View, model: TensorCatalog, given: TensorTranslation) -> _Pairing:
    """Keeps the pairs of the user's renaming, and pairs the remaining tensors."""
    names = view.renamed
    source_types, model_types = dict(view.source), dict(view.model)
    # If several tensors are renamed to the same name, the first one wins.
    already_matched = {
        new: old for old in reversed(source_types) if (new := names[old]) in model_types
    }
    known = {old: new for new, old in already_matched.items() if new}
    prefix_rules = find_prefix_rules(source_types, model_types, known)
    moved = {pair.source_name: pair for rule in prefix_rules for pair in rule.pairs}
    known |= {old: pair.model_name for old, pair in moved.items()}
    # A tree has a tied weight once. Its other names must not attract the tensors of another copy.
    found = {pair.model_name for pair in moved.values()}
    tied = {x for weight in model.weights if not found.isdisjoint(weight) for x in weight}
    for alias in tied - set(known.values()):
        model_types.pop(alias, None)
    # Each stack gets only the layers with its numbers, even if the source has more.
    for olds, news in view.list_stacks():
        unpaired = {old: source_types[old] for old in olds if old not in known}
        free = model_types.keys() - known.values()
        unfilled = {new: model_types[new] for new in news if new in free}
        for pair in pair_tensors(unpaired, unfilled, {}):
            moved[pair.source_name] = pair
            known[pair.source_name] = pair.model_name
            del unfilled[pair.model_name]
        for new in unfilled:
            del model_types[new]
    pairs, layouts = _pair_with_layouts(source_types, model_types, known, given)

    # If some of the remaining arrays have grown, pair again with their former shapes.
    fitted = {pair.model_name for pair in pairs}
    grown = infer_types_before_growth(
        {old: x for old, x in source_types.items() if old not in layouts},
        {new: x for new, x in model_types.items() if new not in fitted},
        known,
    )
    for old, new in known.items():
        if part := given.find_grown_part(source_types[old].shape, [new], model_types[new].shape):
            grown[new] = model_types[new]._replace(shape=part)
    if grown:
        model_types |= grown
        pairs, layouts = _pair_with_layouts(source_types, model_types, known, given)
    pairs = [moved.get(pair.source_name, pair) for pair in pairs]  # these record their ties
    view = dataclasses.replace(view, model=model_types)
    return _Pairing(view, view.keep_whole_arrays(pairs), layouts, prefix_rules, set(grown))


def _mark_if_fused(pair: TensorPair, view: View, config: Mapping[str, Any]) -> TensorPair:
    """Marks a guessed pair of two fused tensors, since only the model's code shows its layout."""
    renamed = view.renamed[pair.source_name] or ""
    # The name is the user's choice, or the model's own with another prefix.
    is_same_name = renamed.endswith(pair.model_name) or pair.model_name.endswith(renamed)
    if is_same_name or view.get_split(pair):
        return pair
    return pair._replace(may_alternate=may_alternate(config, pair.source_name))


def _propose_split(
    pairing: _Pairing, given: TensorTranslation, config: Mapping[str, Any]
) -> tuple[dict[str, Sequence[str]], dict[str, str]]:
    """Returns ``split`` and ``open_split`` for a :class:`LoadProposal`."""
    split: dict[str, Sequence[str]] = {}
    open_split = {}
    for pair in pairing.pairs:
        for pattern, parts in pairing.view.get_split(pair).items():
            given_parts = (given.split or {}).get(pattern, ())
            if set(given_parts) == set(parts):
                split[pattern] = given_parts
            elif pair.source_name in pairing.view.joined:
                split[pattern] = parts
                open_split[pattern] = "model"
            else:
                num_groups = find_num_groups(config, pair.source_name)
                split[pattern] = list(parts) * (num_groups or 1)
                if num_groups is None:
                    open_split[pattern] = "source"
    return split, open_split


def _describe(
    pairing: _Pairing,
    source: TensorCatalog,
    model: TensorCatalog,
    names: Mapping[str, str | None],
    split: dict[str, Sequence[str]],
    open_split: dict[str, str],
) -> LoadProposal:
    """Returns the arguments for a pairing; ``names`` has the results of the user's ``rename``."""
    view, layouts = pairing.view, pairing.layouts
    pairs: list[TensorPair] = []
    orders: dict[str, DimOrder] = {}
    uncertain, square, reshaped = set[str](), set[str](), set[str]()
    for pair in pairing.pairs:
        real_pairs, arrays = view.get_real_pairs(pair), view.arrays[pair.model_name]
        pairs += real_pairs
        # Patterns are made for the arrays, but transpose= and reshape= see all these names.
        seen = [*arrays, *(real.model_name for real in real_pairs)]
        shape, layout = view.source[pair.source_name].shape, layouts[pair.source_name]
        orders |= dict.fromkeys(seen, layout.order)
        # The shape of joined tensors is itself a guess, so it does not prove their order.
        if layout.is_uncertain and (not layout.is_only_fit or pair.source_name in view.joined):
            uncertain.update(seen)
        if is_square(shape) or (len(shape) == 2 and view.get_split(pair)):
            square.update(seen)
        if tuple(shape[dim] for dim in layout.order) != view.model[pair.model_name].shape:
            reshaped.update(seen)

    # Choose the first renaming that works: the user's, generated patterns, or a list of all names.
    # `filled` has the model's names that get a value, including all names of tied weights.
    targets = {pair.source_name: pair.model_name for pair in pairs}
    paired = set(orders)
    filled = paired.union(*(weight for weight in model.weights if not paired.isdisjoint(weight)))
    rules: list[RenameRule] | None = []
    if not _is_valid_renaming(names, targets, filled):
        for rules in _generate_rules(pairs, pairing.prefix_rules):
            names = {old: _apply_rules(rules, old) for old in names}
            if _is_valid_renaming(names, targets, filled):
                break
        else:
            rules, names = None, {old: targets.get(old) for old in names}

    # Describe the unpaired tensors and arrays with patterns.
    unused = [names[x[0]] for x in source.weights if targets.keys().isdisjoint(x)]
    missing = [weight[0] for weight in model.weights if weight[0] not in filled]
    transpose, open_transpose = _propose_transpose(orders, square, uncertain, model.types.keys())
    return LoadProposal(
        pairs,
        rules,
        {pattern: dim for pattern, dim in view.stack.items() if selects(pattern, targets.values())},
        split,
        open_split,
        transpose,
        open_transpose,
        make_selection_patterns(reshaped & model.types.keys(), filled - reshaped),
        make_selection_patterns(paired & pairing.grown, filled - pairing.grown, with_prefixes=True),
        make_selection_patterns(
            {x for x in unused if x and x not in missing}, filled, with_prefixes=True
        ),
        make_selection_patterns(missing, filled, with_prefixes=True),
    )


def _pair_with_layouts(
    source: TensorTypes, model: TensorTypes, known: Mapping[str, str], given: TensorTranslation
) -> tuple[list[TensorPair], dict[str, TensorPermutation]]:
    """Returns the pairs whose shapes fit, and their layouts. The user's order wins if it fits."""
    pairs = pair_tensors(source, model, known)
    layouts = infer_layouts({pair.source_name: pair.model_name for pair in pairs}, source, model)
    for old, new, *_ in pairs:
        shape = source[old].shape
        if given.specifies_order(new) and given.find_layout(old, shape, new, model[new].shape):
            layouts[old] = TensorPermutation(given.get_order(new, len(shape)))
    return [pair for pair in pairs if pair.source_name in layouts], layouts


def _generate_rules(
    pairs: Sequence[TensorPair], prefix_rules: list[RenameRule]
) -> Iterator[list[RenameRule]]:
    """Yields candidates for ``rename``, the shortest first."""
    if prefix_rules:
        yield prefix_rules
        moved = [x._replace(source_name=_apply_rules(prefix_rules, x.source_name)) for x in pairs]
        yield prefix_rules + make_rename_rules(moved)
    yield make_rename_rules(pairs)


def _apply_rules(rules: Sequence[RenameRule], name: str) -> str:
    return apply_substitutions({rule.pattern: rule.replacement for rule in rules}, name)


def _propose_transpose(
    orders: Mapping[str, DimOrder], square: set[str], uncertain: set[str], arrays: Set[str]
) -> tuple[list[str] | dict[str, DimOrder], list[str]]:
    """Returns ``transpose`` and ``open_transpose``; the first is a list if PyTorch's order fits."""
    transposed = {name for name, order in orders.items() if list(order) != sorted(order)}
    endings = {split_name(name).ending for name in transposed}
    # ``load`` warns of a square kernel among transposed ones, unless its order is specified.
    chosen = transposed | {name for name in square if split_name(name).ending in endings}
    is_pytorch = all(orders[name] == order_from_pytorch(len(orders[name])) for name in chosen)
    if is_pytorch and not uncertain:
        return make_selection_patterns(chosen & arrays, orders.keys() - chosen), []
    groups = collections.defaultdict(set)
    for name in sorted(chosen | uncertain):
        groups[orders[name], name in uncertain].add(name)
    transpose, open_patterns = dict[str, DimOrder](), list[str]()
    for (order, is_uncertain), group in groups.items():
        patterns = make_selection_patterns(group & arrays, orders.keys() - group)
        if is_uncertain:  # each may need another answer
            transpose |= dict.fromkeys(patterns, order)
            open_patterns += patterns
        else:
            transpose["|".join(patterns)] = order
    return transpose, open_patterns


def _is_valid_renaming(
    names: Mapping[str, str | None], targets: Mapping[str, str], filled: set[str]
) -> bool:
    """Checks that ``names`` maps paired tensors to their targets, and that no others collide."""
    others = [name for old, name in names.items() if old not in targets and name is not None]
    are_distinct = len(set(others)) == len(others) and filled.isdisjoint(others)
    return are_distinct and all(names[old] == new for old, new in targets.items())
