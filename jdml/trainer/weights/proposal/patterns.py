"""Regular expressions that rename and select exactly the given names, with the layers folded."""

import collections
import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import NamedTuple

from jdml.trainer.weights.proposal.modules import (
    COLLECTION,
    NUMBER,
    has_role,
    numbers_of,
    parts_of,
    template_of,
)
from jdml.trainer.weights.proposal.pairing import Pair
from jdml.trainer.weights.translation import substituted


class Rule(NamedTuple):
    """An entry of ``rename``, and the pairs of modules that it stands for."""

    pattern: str
    replacement: str
    pairs: Sequence[Pair] = ()


def rename_rules(pairs: Sequence[Pair]) -> list[Rule]:
    """A rule for each family of modules, and then some for the endings of their tensors.

    A user can thus mend a tie by exchanging two replacements. The caller must try the rules,
    because one may match the result of another.
    """
    rules = []
    if any(COLLECTION.match(pair.old) for pair in pairs):
        rules.append(Rule(COLLECTION.pattern, ""))
    rules += _module_rules(pairs)
    table = {rule.pattern: rule.replacement for rule in rules}
    rules += _ending_rules({substituted(table, pair.old): _bare(pair.new) for pair in pairs})
    names = [pair.new for pair in pairs]
    if any(name.startswith("params/") for name in names):
        rules.append(Rule("^", "params/"))
        statistics = [name for name in names if name.startswith("batch_stats/")]
        if endings := sorted({escaped(parts_of(name).ending) for name in statistics}):
            rules.append(Rule(f"^params/(.*/({'|'.join(endings)}))$", r"batch_stats/\1"))
    return rules


def _module_rules(pairs: Sequence[Pair]) -> list[Rule]:
    paths = {parts_of(pair.old).path for pair in pairs}
    parents = {path[: cut.start()] for path in paths for cut in re.finditer("[./]", path)}
    groups: dict[tuple[str, str, str], dict[tuple[str, str], list[Pair]]] = {}
    for pair in pairs:
        old, new = parts_of(pair.old), parts_of(pair.new)
        is_layer = has_role(pair.old) and has_role(pair.new) and old.path and new.path
        if is_layer and old.path not in parents:
            texts, end = (old.path + old.separator, new.path + new.separator), ""
        else:
            texts, end = (_bare(pair.old), _bare(pair.new)), "$"
        group = groups.setdefault((template_of(texts[0]), template_of(texts[1]), end), {})
        group.setdefault(texts, []).append(pair)
    targets = {old: new for group in groups.values() for old, new in group}
    rules = [x for (*_, end), group in groups.items() for x in _folded(group, end, targets)]
    return sorted(rules, key=lambda rule: rule.pattern)


def _folded(
    group: Mapping[tuple[str, str], list[Pair]], end: str, targets: Mapping[str, str]
) -> list[Rule]:
    """Rules for texts with the same templates. Numbers that both sides share become groups."""
    if all(old == new for old, new in group):
        return []
    olds, news = (list(zip(*(numbers_of(x[side]) for x in group), strict=True)) for side in (0, 1))
    shared = {
        news.index(column): position
        for position, column in enumerate(olds)
        if len(set(column)) > 1 and column in news
    }
    # A group must not capture a module that has another rule; then fewer numbers are folded.
    while True:
        rules: dict[tuple[str, str], list[Pair]] = collections.defaultdict(list)
        for (old, new), pairs in group.items():
            pattern = _with_numbers(escaped(old), dict.fromkeys(shared.values(), r"(\d+)"))
            references = {position: rf"\{n}" for n, position in enumerate(shared, 1)}
            rules[f"^{pattern}{end}", _with_numbers(new, references)] += pairs
        if not shared or all(_is_right(*rule, targets) for rule in rules):
            return [Rule(*rule, pairs) for rule, pairs in rules.items()]
        shared.popitem()


def _is_right(pattern: str, replacement: str, targets: Mapping[str, str]) -> bool:
    matches = filter(None, map(re.compile(pattern).fullmatch, targets))
    return all(match.expand(replacement) == targets[match.string] for match in matches)


def _with_numbers(text: str, replacements: Mapping[int, str]) -> str:
    """Replaces some of the numbers in a text, by their positions among its numbers."""
    positions = iter(range(len(text)))
    return NUMBER.sub(lambda number: replacements.get(next(positions), number[0]), text)


def _ending_rules(targets: Mapping[str, str]) -> Iterator[Rule]:
    """Rules such as from ``weight`` to ``scale`` for the norms, and to ``kernel`` for the rest."""
    paths: dict[str, dict[str, list[str]]] = collections.defaultdict(dict)
    for name, target in targets.items():
        old, new = parts_of(name), parts_of(target)
        paths[old.ending].setdefault(new.ending, []).append(old.path)
    for ending, by_target in paths.items():
        changes = sorted(by_target.keys() - {ending}, key=lambda new: (new == "kernel", new))
        for changed in changes:
            own = by_target.pop(changed)
            if others := [path for group in by_target.values() for path in group]:
                choices = "|".join(x.removesuffix("$") for x in selecting(own, others))
                yield Rule(f"({choices})/{escaped(ending)}$", rf"\1/{changed}")
            else:
                yield Rule(f"/{escaped(ending)}$", f"/{changed}")


def selecting(
    names: Collection[str], others: Collection[str], with_prefixes: bool = False
) -> list[str]:
    """Few patterns that match all the names and none of the others.

    They are the names' ends, or ``with_prefixes`` also their beginnings.
    """
    patterns, left, forbidden = [], sorted(names), "\n".join(others)
    while left:
        allowed = [
            re.compile(pattern)
            for pattern in _candidates(left[0], with_prefixes)
            if not (others and re.search(pattern, forbidden, re.MULTILINE))
        ]
        best = max(allowed, key=lambda pattern: sum(1 for _ in filter(pattern.search, left)))
        patterns.append(best.pattern)
        left = [name for name in left if not best.search(name)]
    return patterns


def _candidates(name: str, with_prefixes: bool) -> Iterator[str]:
    """Patterns for a name, of which an earlier one is preferred if two match as many names."""
    cuts = [separator.end() for separator in re.finditer("[./]", name)]
    prefixes = [f"^{escaped(name[:cut])}" for cut in reversed(cuts)]
    suffixes = [f"{escaped(name[cut:])}$" for cut in (*reversed(cuts), 0)]
    whole = f"^{escaped(name)}$"
    patterns = [whole, *prefixes, *reversed(suffixes)] if with_prefixes else [*suffixes, whole]
    yield from patterns
    yield from (NUMBER.sub(r"\\d+", pattern) for pattern in patterns)


def escaped(text: str) -> str:
    """A pattern for exactly this text, with no needless backslash."""
    return re.sub(r"[.^$*+?{}\[\]\\|()]", r"\\\g<0>", text)


def _bare(name: str) -> str:
    return COLLECTION.sub("", name)
