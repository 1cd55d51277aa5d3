r"""Builds compact regular expressions that rename or select tensors.

One rule covers all layers, and all tensors of a module, so that the user makes each choice once.
For example, ``h.0.norm.weight`` and ``h.0.norm.bias``, and those of the other layers, give::

    ^h\.(\d+)\.norm\.  ->  layers/\1/ln/
    (/)weight$         ->  \1scale
"""

import collections
import re
from collections.abc import Collection, Iterable, Mapping, Sequence

from jdml.tracing.components import group_by
from jdml.weights.names import split_name
from jdml.weights.proposal.tensors import Link, NoProposalError, format_family
from jdml.weights.translation import apply_rename

RenameRules = dict[str, dict[str, Link | None]]
"""The possible replacements for each pattern, and the link that each stands for."""
_REFERENCES = [rf"\{n}" for n in range(1, 10)]


def make_rename_rules(links: Sequence[Link], names: Collection[str]) -> RenameRules:
    """Returns rules that give the linked tensors among the source's ``names`` their new names."""
    pairs: dict[str, str] = {}
    for link in (link for link in links if link.evidence):
        pairs |= {old.name: new.name for old, new in zip(link.old, link.new, strict=True)}
    choices = [_make_module_rules(links, names)]
    changed = [(old, new) for old, new in pairs.items() if old != new]
    if changed and all(link.evidence == "name" for link in links):  # a prefix may be enough
        old, new = changed[0]
        rest = next(x for x in (new, *re.findall("(?=/(.*))", new), "") if old.endswith(x))
        pattern = "^" + escape_pattern(old.removesuffix(rest))
        choices.insert(0, {pattern: {new.removesuffix(rest): None}})
    for rules in choices:
        renamed = apply_rules(rules, names)
        others = {renamed[name] for name in renamed.keys() - pairs}
        if pairs.items() <= renamed.items() and others.isdisjoint(pairs.values()):
            return rules
    raise NoProposalError("No patterns were found for these names; give rename= a function.")


def apply_rules(rules: RenameRules, names: Iterable[str]) -> dict[str, str | None]:
    """Returns the new name of each tensor; None where the user has to choose it."""
    table = {x: None if is_open(choices) else min(choices) for x, choices in rules.items()}
    return {name: apply_rename("load", table, name) for name in names}


def is_open(choices: Mapping[str, Link | None]) -> bool:
    """Checks whether the replacements of a rule are only candidates."""
    return any(link and not link.evidence for link in choices.values())


def _make_module_rules(links: Sequence[Link], names: Collection[str]) -> RenameRules:
    """Returns rules for single tensors, then for modules, then for the endings in these modules."""
    parents = {name[: x.end()] for name in names for x in re.finditer("[./](?=.*[./])", name)}
    by_module = group_by(links, lambda link: tuple(split_name(old.name)[0] for old in link.old))
    rules: RenameRules = collections.defaultdict(dict)
    targets = {}  # for the names that the rules for modules give
    for (path, *_), module in by_module.items():
        is_whole = bool(path) and path not in parents and _moves_as_whole(module)
        for link in module:
            old, new = link.old[0].name, link.new[0].name
            if is_whole:
                new = split_name(new)[0]
                old = path
                for tensor, array in zip(link.old, link.new, strict=True):
                    moved = split_name(array.name)[0].replace("batch_stats/", "params/", 1)
                    targets[moved + tensor.ending] = array.name
            has_rule = not is_whole or link.old[0].role == "weight"
            if has_rule and (old != new or not link.evidence):
                pattern = escape_pattern(format_family(link.old, old, "\0" * len(_REFERENCES)))
                pattern = "^" + pattern.replace("\0", r"(\d+)") + ("" if is_whole else "$")
                rules[pattern].setdefault(format_family(link.new, new, _REFERENCES), link)
    ordered = sorted(rules, key=lambda x: (not x.endswith("$"), r"(\d+)" in x, x))
    others = {new.name for link in links for new in link.new} - set(targets.values())
    return {x: rules[x] for x in ordered} | _make_ending_rules(targets, others)


def _moves_as_whole(module: Sequence[Link]) -> bool:
    """Checks whether a module has several tensors, which all go where its weight goes."""
    places = collections.defaultdict(set)
    for link in module:
        if not link.new[0].module or link.old[0].role != link.new[0].role:
            return False
        places[link.old[0].role].add((link.new[0].module, link.evidence))
    others = [places[role] for role in places.keys() - {"weight"}]
    return bool(others) and None not in places and all(x <= places["weight"] for x in others)


def _make_ending_rules(targets: Mapping[str, str], others: set[str]) -> RenameRules:
    """Returns rules such as ``weight`` to ``scale`` for the norms, and to ``kernel`` elsewhere."""
    rules: RenameRules = {}
    groups = collections.defaultdict(set)
    for name, target in targets.items():
        old, new = split_name(name)[1], split_name(target)[1]
        if target.startswith("batch_stats/"):
            rules[f"^params/(.*)/{old}$"] = {rf"batch_stats/\1/{new}": None}
        elif old != new:
            groups[old, new].add(name)
    remaining = others | targets.keys()
    for (old, new), names in sorted(groups.items(), key=lambda group: len(group[1])):
        remaining -= names
        patterns = make_selection_patterns(names, remaining)
        modules = "|".join(pattern.removesuffix(f"{old}$") for pattern in patterns)
        rules[f"({modules or '/'}){old}$"] = {rf"\1{new}": None}
    return rules


def make_selection_patterns(
    names: Collection[str], others: Collection[str], is_narrow: bool = False
) -> list[str]:
    """Greedily finds a few patterns that together match all ``names`` and none of ``others``.

    They match the shortest ends of the names, or with ``is_narrow`` their longest starts.
    """
    patterns, remaining, forbidden = [], sorted(names), "\n".join(others)
    while remaining:
        name = remaining[0]
        cuts = [separator.end() for separator in re.finditer("[./]", name)][::-1]
        choices = [f"^{escape_pattern(name)}$"]
        choices += [f"^{escape_pattern(name[:cut])}" for cut in cuts if is_narrow]
        ends = [f"{escape_pattern(name[cut:])}$" for cut in cuts]
        choices = [*choices, *ends[::-1]] if is_narrow else [*ends, *choices]
        choices = [x for choice in choices for x in (choice, re.sub(r"\d+", r"\\d+", choice))]
        allowed = [re.compile(x) for x in choices if not re.search(x, forbidden, re.MULTILINE)]
        best = max(allowed, key=lambda pattern: len(list(filter(pattern.search, remaining))))
        patterns.append(best.pattern)
        remaining = [name for name in remaining if not best.search(name)]
    return patterns


def escape_pattern(text: str) -> str:
    """Escapes ``text`` like ``re.escape``, but without unnecessary backslashes."""
    return re.sub(r"[.^$*+?{}\[\]\\|()]", r"\\\g<0>", text)
