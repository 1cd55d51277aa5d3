"""Pairs a source's tensors with a model's arrays, and finds the candidates for the others.

Neither order, size nor similar words decide anything. There are two kinds of evidence:

- The names are equal, apart from separators, Linen's collections and endings of one role, as
  ``h.0.q.weight`` and ``params/h_0/q/kernel`` are. A prefix such as ``transformer.`` is ignored if
  the source has most of the model's names under it.
- Two families have the same layer numbers and shapes that fit, and neither fits another family.
  A bias or a statistic goes where the weight of its module goes.
"""

import collections
import itertools
import math
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

from jdml.tracing.components import group_by
from jdml.weights.proposal.fusions import list_fused, may_alternate
from jdml.weights.proposal.layouts import find_named_orders, find_orders
from jdml.weights.proposal.stacks import list_layers
from jdml.weights.proposal.tensors import (
    LAYER_NUMBER,
    Family,
    Link,
    NoProposalError,
    Tensor,
    find_varying_numbers,
    get_numbers,
    group_into_families,
    list_covered,
)
from jdml.weights.translation import TensorTranslation

TOO_MANY_CHOICES = (
    "Too many tensors fit several arrays to list them. Let rename= give the layers the model's "
    "numbers, as in 'layers/0/kernel', and None to the layers that the model lacks. Load again."
)
_MAX_COMPARISONS = 200_000


def link_tensors(
    source: list[Tensor], model: list[Tensor], given: TensorTranslation, config: Mapping[str, Any]
) -> list[Link]:
    """Returns the pairs, and all candidates for the tensors without a pair."""
    layers = model + list_layers(source, model)
    olds = [*source, *list_fused(source, layers, given.split)]
    news = [*layers, *list_fused(layers, source, given.split)]
    named = list(_link_names(olds, news, given))
    # Equal names may show that the source does not have the order that its endings suggest.
    unmarked = [old._replace(is_output_first=None) for old in olds]
    if len(others := list(_link_names(unmarked, news, given))) > len(named):
        olds, named = unmarked, others
    if list_covered(link.new for link in named) == list_covered([model]):
        return named

    # A shape must be unique among all tensors: the last two that are left need not belong together.
    fits = _link_shapes([x for x in olds if not x.is_alias], [x for x in news if not x.is_alias])
    ends = {(link.old[0].name, link.new[0].name, link.new[0].covers) for link in fits}
    num_targets = collections.Counter(old for old, _, _ in ends)
    num_sources = collections.Counter(arrays for _, _, arrays in ends)
    modules = {old.module for old in olds if old.role == "weight"}
    links = []
    for link in _drop_taken(fits, named):
        old, new = link.old[0], link.new[0]
        is_unique = num_targets[old.name] == num_sources[new.covers] == 1
        must_follow = old.role not in (None, "weight") and old.module in modules
        # Only the model's code shows how it splits a tensor that stays fused.
        is_certain = is_unique and not must_follow and (new.split or not may_alternate(config, old))
        links.append(link._replace(evidence="shape" if is_certain else None))

    followers = _drop_taken(_follow_weights(links, olds, news), named)
    following = {link.old[0].name for link in followers}
    links = [x for x in links if x.old[0].name not in following or not x.new[0].role] + followers
    pairs = [link for link in links if link.evidence]
    return named + pairs + _drop_taken(links, pairs)


def _link_names(
    source: list[Tensor], model: list[Tensor], given: TensorTranslation
) -> Iterator[Link]:
    """Yields the pairs whose names are equal, and whose shapes fit."""
    by_keys = group_by(model, lambda new: _list_keys(new)[0][1])
    by_prefix: dict[str, dict[Tensor, set[Tensor]]] = collections.defaultdict(dict)
    for old in source:
        for prefix, keys in _list_keys(old):
            for new in by_keys.get(keys, ()):
                if find_named_orders([old], [new], given):
                    by_prefix[prefix].setdefault(new, set()).add(old)
    namesakes = by_prefix.pop("", {})
    filled = list_covered([namesakes])
    half = len(list_covered([model])) / 2
    prefixes = [x for x in by_prefix if len(list_covered([by_prefix[x]]) - filled) > half]
    if len(prefixes) > 1:
        raise NoProposalError(
            f"The source has the model's names under each of {', '.join(sorted(prefixes))}. "
            "Choose with rename= or skip=, and load again."
        )
    for prefix in prefixes:
        namesakes |= {x: olds for x, olds in by_prefix[prefix].items() if x.covers[0] not in filled}
    for news in group_into_families(x for x in namesakes if len(namesakes[x]) == 1):
        olds = tuple(old for new in news for old in namesakes[new])
        is_whole = len(news) % math.prod(len(entry.numbers) for entry in news[0].stack) == 0
        if is_whole and (orders := find_named_orders(olds, news, given)):
            yield Link(olds, news, orders, "name")


def _list_keys(tensor: Tensor) -> list[tuple[str, tuple[str, ...]]]:
    """Returns each prefix of a name with the remaining keys, in a form that can be compared."""
    *path, ending = re.split("_?[./]+", LAYER_NUMBER.sub(r"/\g<0>", tensor.name).lstrip("/"))
    keys = [*(key for key in path if key not in ("params", "batch_stats")), tensor.role or ending]
    # The layer numbers come last, since a stacked array could have them anywhere.
    return [
        ("/".join(keys[:n]), tuple(sorted(keys[n:], key=str.isdigit))) for n in range(len(keys))
    ]


def _link_shapes(source: Sequence[Tensor], model: Sequence[Tensor]) -> list[Link]:
    """Returns all pairs of families that fit, after dividing those that fit nothing."""
    olds, news = group_into_families(source), group_into_families(model)
    for depth in reversed(range(max(len(get_numbers(x.name)) for x in (*source, *model)))):
        links = list(_find_fits(olds, news))
        olds = list(_divide(olds, {link.old[0] for link in links}, depth))
        news = list(_divide(news, {link.new[0] for link in links}, depth))
    return list(_find_fits(olds, news))


def _divide(families: Sequence[Family], fitting: set[Tensor], depth: int) -> Iterator[Family]:
    """Divides the other families by their numbers after ``depth``, which may not count layers."""
    for family in families:
        is_kept = family[0] in fitting or family[0].stack or family[0].split
        yield from [family] if is_kept else group_into_families(family, depth)


def _find_fits(olds: Sequence[Family], news: Sequence[Family]) -> Iterator[Link]:
    by_numbers = group_by(news, lambda new: tuple(find_varying_numbers(new).values()))
    if len(olds) * len(by_numbers[()]) > _MAX_COMPARISONS:
        raise NoProposalError(TOO_MANY_CHOICES)
    for old in olds:
        for new in by_numbers[tuple(find_varying_numbers(old).values())]:
            if not (old[0].split and new[0].split) and (orders := find_orders(old, new)):
                yield Link(old, new, orders)


def _drop_taken(links: Iterable[Link], pairs: Sequence[Link]) -> list[Link]:
    """Returns the links that need no tensor or array of these pairs."""
    used = list_covered(pair.old for pair in pairs)
    filled = list_covered(pair.new for pair in pairs)
    links = (link for link in links if used.isdisjoint(list_covered([link.old])))
    return [link for link in links if filled.isdisjoint(list_covered([link.new]))]


def _follow_weights(links: list[Link], source: list[Tensor], model: list[Tensor]) -> Iterator[Link]:
    """Yields links between the biases and statistics of the modules whose weights are linked."""
    olds = {(old.module, old.role): old for old in source}
    news = {(new.module, new.role, new.stack): new for new in model}
    for link, role in itertools.product(links, ("bias", "mean", "var")):
        old = tuple(filter(None, (olds.get((x.module, role)) for x in link.old)))
        new = tuple(filter(None, (news.get((x.module, role, x.stack)) for x in link.new)))
        are_weights = link.old[0].role == link.new[0].role == "weight"
        are_complete = len(old) == len(new) == len(link.old)
        if are_weights and are_complete and (orders := find_orders(old, new)):
            yield Link(old, new, orders, link.evidence)
