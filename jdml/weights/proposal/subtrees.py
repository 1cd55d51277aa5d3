"""Finds a model inside a larger saved tree, where its names differ only by a prefix.

``model/params/head/kernel`` becomes ``params/head/kernel`` by the single rule ``^model/``. Pairing
modules by shapes would need a rule for each, and could mix the model with its moving average.
"""

import collections
import re
from collections.abc import Mapping

from jdml.weights.proposal.modules import COLLECTION, TensorTypes
from jdml.weights.proposal.pairing import TensorPair
from jdml.weights.proposal.patterns import RenameRule, escape_pattern

_USUAL_KEYS = {"model", "params", "batch_stats", "state"}


def find_prefix_rules(
    source: TensorTypes, model: TensorTypes, given: Mapping[str, str]
) -> list[RenameRule]:
    """Returns rules for the names that ``given``, from source to model, has not paired."""
    olds, news = source.keys() - given.keys(), model.keys() - given.values()
    # A Linen program may have saved the content of a collection without its name.
    new_prefixes = {"", *(x[0] for x in map(COLLECTION.match, news) if x)}
    rules: list[RenameRule] = []
    while True:
        # (old prefix, new prefix) -> {name in the source: name in the model}
        moves: dict[tuple[str, str], dict[str, str]] = collections.defaultdict(dict)
        for old in sorted(olds):
            for start in (x.end() for x in re.finditer("^|/", old)):
                for prefix in new_prefixes:
                    if (new := prefix + old[start:]) in news:
                        moves[old[:start], prefix][old] = new
        scores = {x: sum(source[a] == model[b] for a, b in moves[x].items()) for x in moves}
        if not (highest := max(scores.values(), default=0)):
            return rules
        best, *others = sorted((x for x in moves if scores[x] == highest), key=_rank_prefixes)
        chosen = moves[best]
        targets = set(chosen.values())
        ties = (x[0] for x in others if moves[x] != chosen and targets & set(moves[x].values()))
        # The names decide between ``params/`` and ``ema/``, but not between two unusual prefixes.
        num_unusual = _count_unusual_keys(best[0])
        alternative = next((x for x in ties if _count_unusual_keys(x) == num_unusual), None)
        pairs = [TensorPair(old, new, alternative) for old, new in chosen.items()]
        rules.append(RenameRule(f"^{escape_pattern(best[0])}", best[1], pairs))
        olds, news = olds - chosen.keys(), news - targets


def _rank_prefixes(prefixes: tuple[str, str]) -> tuple[int, int, tuple[str, str]]:
    """Prefers ``params/`` to ``ema/``, and then the shortest path."""
    return _count_unusual_keys(prefixes[0]), prefixes[0].count("/"), prefixes


def _count_unusual_keys(prefix: str) -> int:
    return sum(key not in _USUAL_KEYS for key in prefix.split("/")[:-1])
