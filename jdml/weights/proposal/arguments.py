"""Writes the arguments of ``load`` that follow from the links, as lines of Python to paste.

A value that the links leave open is ``...``, with all its choices in a comment.
"""

import collections
import json
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any

from jdml.weights.proposal.fusions import find_num_groups, find_num_key_heads, may_alternate
from jdml.weights.proposal.patterns import RenameRules, is_open, make_selection_patterns
from jdml.weights.proposal.tensors import Link, Tensor, list_covered
from jdml.weights.translation import TensorTranslation


def format_arguments(
    links: Sequence[Link], rules: RenameRules, given: TensorTranslation, config: Mapping[str, Any]
) -> Iterator[str]:
    """Yields all arguments but ``skip``."""
    yield from format_block("rename={", _format_rename(rules, given, config), "},")
    dims = collections.defaultdict(set)
    for entry in (entry for link in links for entry in link.new[0].stack):
        dims[entry.pattern].add(entry.dim)
    chosen = given.stack if isinstance(given.stack, Mapping) else {}
    entries = (_format_entry(x, [chosen[x]] if x in chosen else sorted(dims[x])) for x in dims)
    yield from format_block("stack={", entries, "},")
    yield from format_block("split={", _format_split(links, given, config), "},")
    yield from format_block("transpose={", _format_transpose(links), "},")
    reshaped = list_covered(x.new for x in links if len(x.old[0].shape) != len(x.new[0].shape))
    if patterns := _select_arrays(reshaped, links):
        yield f"reshape={_format_text('|'.join(patterns))},"


def format_skip(
    links: Sequence[Link],
    unused: Mapping[str, Tensor],
    model: Sequence[Tensor],
    kept: set[str],
    scales: Iterable[str],
    given: TensorTranslation,
) -> Iterator[str]:
    """Yields the entries of ``skip``. It leaves open those that may keep a weight from loading.

    ``unused`` has the tensors without a link, by their new names. The user skips the arrays in
    ``kept``, and the ``scales`` of FP8 weights must stay.
    """
    linked = list_covered(link.new for link in links)
    filled = list_covered(link.new for link in links if link.evidence)
    missing = list_covered([model]) - linked - kept
    needed = {*scales, *linked, *(new.name for link in links for new in link.new)}
    names = unused.keys() - needed - missing
    # An unfilled array could take a tensor of any shape: as a part, a layer, or its first rows.
    wanted = {array.is_float for array in model if array.covers[0] not in filled | kept}
    doubtful = {
        x for x in names if unused[x].is_float in wanted and not given.skips([unused[x].name])
    }
    groups = {
        "{},": kept | (names - doubtful),
        "...,  # {} if the model needs no such tensor; else see split=, stack=, grow=": doubtful,
        "...,  # {} if it is new, and keeps its initial values; else check its shape": missing,
    }
    everything = needed.union(*groups.values())
    for line, group in groups.items():
        patterns = make_selection_patterns(group, everything - group, is_narrow=True)
        yield from (line.format(_format_text(pattern)) for pattern in patterns)


def format_block(opening: str, lines: Iterable[str], *closing: str) -> list[str]:
    """Indents the lines below an opening one; returns nothing if there are none."""
    indented = [f"    {line}" for line in lines]
    return [opening, *indented, *closing] if indented else []


def _format_text(text: str | None) -> str:
    """Returns a Python literal, preferring a raw string for backslashes."""
    if text and "\\" in text and '"' not in text and text.isprintable() and text[-1] != "\\":
        return f'r"{text}"'
    return "None" if text is None else json.dumps(text, ensure_ascii=False)


def _format_entry(pattern: str, choices: Collection[object], note: str = "") -> str:
    """Returns an entry of a dict, which is left open if it has several choices."""
    listed = " or ".join(map(str, choices))
    if len(choices) > 1:
        return f"{_format_text(pattern)}: ...,  # {listed}{note and '; '}{note}"
    return f"{_format_text(pattern)}: {listed},{note and '  # '}{note}"


def _format_rename(
    rules: RenameRules, given: TensorTranslation, config: Mapping[str, Any]
) -> Iterator[str]:
    own = given.rename if rules and isinstance(given.rename, Mapping) else {}
    yield from (_format_entry(pattern, [_format_text(own[pattern])]) for pattern in own)
    if rules and callable(given.rename):
        yield "# Let your function apply these to its result."
    for pattern, choices in rules.items():
        link, note = next(iter(choices.values())), ""
        stays_fused = link and not link.new[0].split and may_alternate(config, link.old[0])
        if link and link.evidence == "shape":
            note = "by its unique shape"
        elif stays_fused and is_open(choices):
            note = "the model must split it as the source's code does, which may be by head"
        while pattern in own:  # A dict would keep the place of the user's entry.
            pattern += "(?:)"
        texts = [*sorted(choices), None] if is_open(choices) else list(choices)
        yield _format_entry(pattern, list(map(_format_text, texts)), note)


def _format_split(
    links: Sequence[Link], given: TensorTranslation, config: Mapping[str, Any]
) -> Iterator[str]:
    counts = collections.defaultdict(set)
    for link in links:
        if entry := link.new[0].split:
            counts[entry].add(find_num_groups(config, link.old[0]))
    for (pattern, parts), (count, *others) in counts.items():
        distinct = json.dumps(list(dict.fromkeys(parts)))
        if pattern in (given.split or ()):
            count, others = len(parts) // len(set(parts)), []
        if count and not others:
            yield _format_entry(pattern, [distinct if count == 1 else f"{distinct} * {count}"])
            continue
        unit, count = ("key head", find_num_key_heads(config)) if len(parts) > 2 else ("unit", None)
        repeats = count or f"num_{unit.replace(' ', '_')}s"
        note = f"the parts in their fused order, repeated if they alternate for each {unit}"
        yield _format_entry(pattern, [distinct, f"{distinct} * {repeats}"], note)


def _format_transpose(links: Sequence[Link]) -> Iterator[str]:
    is_transposing = any(_is_permuted(link.orders[0]) for link in links)
    orders: dict[str, set[tuple[int, ...]]] = collections.defaultdict(set)
    square = set()
    for link in links:
        old, new = link.old[0], link.new[0]
        # A tensor with the model's own ending has the model's order, if all others have.
        is_kept = not is_transposing and old.ending == new.ending
        sizes = [size for size in old.shape if size > 1]
        is_square = len(set(sizes)) < len(sizes) or (new.split and len(sizes) > 1)
        for array in list_covered([link.new]):
            orders[array].update(link.orders[:1] if is_kept else link.orders)
            if is_square and new.ending != "embedding":
                square.add(array)
    transposed = {array for array in orders if any(map(_is_permuted, orders[array]))}
    groups = collections.defaultdict(set)
    # ``load`` refuses a square kernel among transposed ones, unless its order is specified.
    for array in sorted(transposed | square) if transposed else ():
        groups[tuple(sorted(orders[array]))].add(array)
    for choices, arrays in groups.items():
        patterns = _select_arrays(arrays, links)
        if len(choices) == 1:
            yield _format_entry("|".join(patterns), choices)
        else:  # each may need another answer
            yield from (_format_entry(x, choices, "the first keeps the order") for x in patterns)


def _is_permuted(order: Sequence[int]) -> bool:
    return list(order) != sorted(order)


def _select_arrays(arrays: set[str], links: Sequence[Link]) -> list[str]:
    """Returns patterns for some linked arrays; these patterns also see the names of the layers."""
    news = [new for link in links for new in link.new]
    others = {x for new in news if arrays.isdisjoint(new.covers) for x in (new.name, *new.covers)}
    aliases = {new.name for new in news if new.is_alias} - others
    return make_selection_patterns(arrays | aliases, others)
