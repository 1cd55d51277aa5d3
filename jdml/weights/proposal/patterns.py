r"""Builds compact regular expressions that rename or select given tensor names.

They become the arguments that the error of a failed ``load`` proposes. Layer numbers are turned
into capture groups, so that one rule covers all layers. For example, the pairs ``h.0.q.weight ->
layers/0/query/kernel`` and ``h.1.q.weight -> layers/1/query/kernel`` give::

    ^h\.(\d+)\.q\.  ->  layers/\1/query/
    /weight$        ->  /kernel

In this module, ``old`` is a name in the weight file, and ``new`` a name in the model. The *ending*
of a name is its last component, and its *template* is the name with each number replaced by ``#``.
"""

import collections
import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import NamedTuple

from jdml.weights.proposal.modules import (
    COLLECTION,
    NUMBER,
    get_numbers,
    get_template,
    has_role,
    split_name,
)
from jdml.weights.proposal.pairing import TensorPair
from jdml.weights.translation import apply_substitutions


class RenameRule(NamedTuple):
    """An entry of ``rename``, and the tensor pairs that it covers."""

    pattern: str
    replacement: str
    pairs: Sequence[TensorPair] = ()


def make_rename_rules(pairs: Sequence[TensorPair]) -> list[RenameRule]:
    """Returns rules that rename the module paths, followed by rules for the endings.

    With this separation, a user can correct two confused modules by swapping two replacements. The
    caller must verify the rules, because one rule may match the output of another.
    """
    rules = []
    if any(COLLECTION.match(pair.source_name) for pair in pairs):
        rules.append(RenameRule(COLLECTION.pattern, ""))
    rules += _make_module_rules(pairs)
    table = {rule.pattern: rule.replacement for rule in rules}
    rules += _make_ending_rules(
        {
            apply_substitutions(table, pair.source_name): _strip_collection(pair.model_name)
            for pair in pairs
        }
    )
    names = [pair.model_name for pair in pairs]
    # For a Linen model, put every name under params/, and then move the statistics to batch_stats/.
    if any(name.startswith("params/") for name in names):
        rules.append(RenameRule("^", "params/"))
        statistics = [name for name in names if name.startswith("batch_stats/")]
        if endings := sorted({escape_pattern(split_name(name).ending) for name in statistics}):
            rules.append(RenameRule(f"^params/(.*/({'|'.join(endings)}))$", r"batch_stats/\1"))
    return rules


def _make_module_rules(pairs: Sequence[TensorPair]) -> list[RenameRule]:
    """Returns rules that rename path prefixes, or full names where a prefix would be unsafe."""
    paths = {split_name(pair.source_name).path for pair in pairs}
    parents = {
        path[: separator.start()] for path in paths for separator in re.finditer("[./]", path)
    }
    # (old template, new template, pattern suffix) -> (old text, new text) -> tensor pairs.
    groups: dict[tuple[str, str, str], dict[tuple[str, str], list[TensorPair]]] = {}
    for pair in pairs:
        old, new = split_name(pair.source_name), split_name(pair.model_name)
        is_layer = (
            has_role(pair.source_name) and has_role(pair.model_name) and old.path and new.path
        )
        # A prefix rule for a parent module would also rename its submodules.
        if is_layer and old.path not in parents:
            texts, end = (old.path + old.separator, new.path + new.separator), ""
        else:
            texts = (_strip_collection(pair.source_name), _strip_collection(pair.model_name))
            end = "$"
        group = groups.setdefault((get_template(texts[0]), get_template(texts[1]), end), {})
        group.setdefault(texts, []).append(pair)
    targets = {old: new for group in groups.values() for old, new in group}
    rules = [
        x for (*_, end), group in groups.items() for x in _generalize_rules(group, end, targets)
    ]
    return sorted(rules, key=lambda rule: rule.pattern)


def _generalize_rules(
    group: Mapping[tuple[str, str], list[TensorPair]], end: str, targets: Mapping[str, str]
) -> list[RenameRule]:
    """Returns rules in which the numbers that old and new names share are capture groups.

    Args:
      group: The tensor pairs for each ``(old text, new text)``; all keys have the same templates.
      end: The suffix of each pattern: ``"$"`` for full names, and empty for prefixes.
      targets: The new text for every old text in any group, which no rule may contradict.
    """
    if all(old == new for old, new in group):
        return []
    # Column i holds the i-th number of every text: "h.0.fc1" and "h.1.fc1" give the columns (0, 1)
    # and (1, 1).
    old_columns, new_columns = (
        list(zip(*(get_numbers(x[side]) for x in group), strict=True)) for side in (0, 1)
    )
    # For each column that varies and occurs on both sides: new position -> old position.
    shared = {
        new_columns.index(column): position
        for position, column in enumerate(old_columns)
        if len(set(column)) > 1 and column in new_columns
    }
    # If a pattern also matches a module that needs another rule, retry with fewer capture groups.
    while True:
        rules: dict[tuple[str, str], list[TensorPair]] = collections.defaultdict(list)
        for (old, new), pairs in group.items():
            pattern = _replace_numbers(
                escape_pattern(old), dict.fromkeys(shared.values(), r"(\d+)")
            )
            references = {position: rf"\{n}" for n, position in enumerate(shared, 1)}
            rules[f"^{pattern}{end}", _replace_numbers(new, references)] += pairs
        if not shared or all(_is_valid_rule(*rule, targets) for rule in rules):
            return [RenameRule(*rule, pairs) for rule, pairs in rules.items()]
        shared.popitem()


def _is_valid_rule(pattern: str, replacement: str, targets: Mapping[str, str]) -> bool:
    """Checks whether the rule produces the target of every text that it fully matches."""
    matches = filter(None, map(re.compile(pattern).fullmatch, targets))
    return all(match.expand(replacement) == targets[match.string] for match in matches)


def _replace_numbers(text: str, replacements: Mapping[int, str]) -> str:
    """Replaces some of the numbers in a text, by their positions among its numbers."""
    positions = iter(range(len(text)))
    return NUMBER.sub(lambda number: replacements.get(next(positions), number[0]), text)


def _make_ending_rules(targets: Mapping[str, str]) -> Iterator[RenameRule]:
    """Yields rules for the endings, such as ``weight`` to ``scale`` for norms, else ``kernel``."""
    # Old ending -> new ending -> the paths of the modules with that change.
    paths: dict[str, dict[str, list[str]]] = collections.defaultdict(dict)
    for name, target in targets.items():
        old, new = split_name(name), split_name(target)
        paths[old.ending].setdefault(new.ending, []).append(old.path)
    for ending, by_target in paths.items():
        # Each rule must spare the modules that are still in ``by_target``. "kernel" comes last, so
        # that its rule can usually match all that remain.
        changes = sorted(by_target.keys() - {ending}, key=lambda new: (new == "kernel", new))
        for changed in changes:
            selected = by_target.pop(changed)
            if others := [path for group in by_target.values() for path in group]:
                choices = "|".join(
                    x.removesuffix("$") for x in make_selection_patterns(selected, others)
                )
                yield RenameRule(f"({choices})/{escape_pattern(ending)}$", rf"\1/{changed}")
            else:
                yield RenameRule(f"/{escape_pattern(ending)}$", f"/{changed}")


def make_selection_patterns(
    names: Collection[str], others: Collection[str], with_prefixes: bool = False
) -> list[str]:
    """Greedily finds a few patterns that together match all ``names`` and none of ``others``.

    The patterns match suffixes of the names, and also prefixes if ``with_prefixes`` is set.
    """
    patterns, remaining, forbidden = [], sorted(names), "\n".join(others)
    while remaining:
        allowed = [
            re.compile(pattern)
            for pattern in _generate_patterns(remaining[0], with_prefixes)
            if not (others and re.search(pattern, forbidden, re.MULTILINE))
        ]
        best = max(allowed, key=lambda pattern: sum(1 for _ in filter(pattern.search, remaining)))
        patterns.append(best.pattern)
        remaining = [name for name in remaining if not best.search(name)]
    return patterns


def _generate_patterns(name: str, with_prefixes: bool) -> Iterator[str]:
    """Yields candidate patterns for a name, in order of preference if their coverage is equal."""
    offsets = [separator.end() for separator in re.finditer("[./]", name)]
    prefixes = [f"^{escape_pattern(name[:offset])}" for offset in reversed(offsets)]
    suffixes = [f"{escape_pattern(name[offset:])}$" for offset in (*reversed(offsets), 0)]
    exact = f"^{escape_pattern(name)}$"
    if with_prefixes:
        # The most specific comes first, so that one tensor per layer does not read as all layers.
        for pattern in (exact, *prefixes, *reversed(suffixes)):
            yield pattern
            yield NUMBER.sub(r"\\d+", pattern)
        return
    patterns = [*suffixes, exact]
    yield from patterns
    yield from (NUMBER.sub(r"\\d+", pattern) for pattern in patterns)


def escape_pattern(text: str) -> str:
    """Escapes ``text`` like ``re.escape``, but without unnecessary backslashes."""
    return re.sub(r"[.^$*+?{}\[\]\\|()]", r"\\\g<0>", text)


def _strip_collection(name: str) -> str:
    return COLLECTION.sub("", name)
