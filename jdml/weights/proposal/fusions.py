"""Lists the tensors that ``split`` could fuse, and looks up how published models arrange them.

Names and shapes do not show the arrangement: GPT-2 stores all queries, then all keys, then all
values, while GPT-NeoX stores the query, key and value of one head after another. The arrangements
here are those of the modeling code in ``transformers``. For any other, the proposal asks the user.
"""

import itertools
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from jdml._checks import is_int
from jdml.weights.assembly import without_dims
from jdml.weights.grouping import Split, find_parts
from jdml.weights.proposal.tensors import Link, Tensor

_SplitEntry = tuple[str, tuple[str, ...]]
_KINDS = (
    (("q", "k", "v"), ("wq", "wk", "wv"), ("query", "key", "value")),
    (("gate", "up"), ("w1", "w3"), ("wi_0", "wi_1")),
)
"""For each kind of fused tensor, the standard names of its parts."""
_FUSED_NAME = re.compile("qkv|query_key_value|c_attn|gate_up")
_KEY_HEAD_FIELDS = ("num_key_value_heads", "num_kv_heads", "num_attention_heads", "n_head")


def list_fused(side: list[Tensor], other: list[Tensor], given: Split | None) -> Iterator[Tensor]:
    """Yields a fused tensor for the parts that only ``side`` keeps apart, or that the user does."""
    entries: dict[str, _SplitEntry] = {}
    for kind in _KINDS:
        if not _find_entries(other, kind):
            entries |= _find_entries(side, kind)
    for tensor in other:
        if given and (fused := find_parts(given, tensor.name)):
            entries[tensor.name] = fused.pattern, tuple(given[fused.pattern])
    tensors = {(tensor.name, tensor.stack): tensor for tensor in side}
    for name, stack in itertools.product(entries, dict.fromkeys(x.stack for x in side)):
        keys = [(part, stack) for part in _list_parts(name, entries[name])]
        if (name, stack) not in tensors and all(key in tensors for key in keys):
            yield from _concatenate([tensors[key] for key in keys], name, entries[name])


def separate_parts(link: Link) -> Iterator[Link]:
    """Yields the link, or one for each part if it joins the source's tensors into a fused array."""
    if (entry := link.old[0].split) is None:
        yield link
        return
    new_entry = entry
    if link.old[0].name != link.new[0].name:
        key = re.split("[./]", link.new[0].name)[
            -2 if link.new[0].role and link.new[0].module else -1
        ]
        new_entry = rf"\b{re.escape(key)}\b", tuple(f"{key}_{part}" for part in entry[1])
    for n in range(len(set(entry[1]))):
        olds = tuple(x._replace(name=_list_parts(x.name, entry)[n]) for x in link.old)
        news = (x._replace(name=_list_parts(x.name, new_entry)[n]) for x in link.new)
        yield link._replace(old=olds, new=tuple(x._replace(split=new_entry) for x in news))


def find_num_groups(config: Mapping[str, Any], tensor: Tensor) -> int | None:
    """Returns how often ``q k v`` or ``gate up`` repeats in a source's tensor; None if unknown."""
    match config.get("model_type"), re.split("[./]", f".{tensor.module}")[-2]:
        case ("gpt2", "c_attn") | ("phi3", "qkv_proj" | "gate_up_proj"):
            return 1
        case ("gpt_neox" | "bloom" | "persimmon", "query_key_value"):
            return find_num_key_heads(config)
        case ("falcon", "query_key_value"):
            is_old = not config.get("new_decoder_architecture")
            return 1 if is_old and config.get("multi_query", True) else find_num_key_heads(config)
    return None


def find_num_key_heads(config: Mapping[str, Any]) -> int | None:
    """Returns the number of key heads, if ``config.json`` has it."""
    counts = (config.get(field, 0) for field in _KEY_HEAD_FIELDS)
    return next((count for count in counts if is_int(count) and count > 0), None)


def may_alternate(config: Mapping[str, Any], tensor: Tensor) -> bool:
    """Checks for a fused tensor whose parts are not known to follow one another."""
    return bool(_FUSED_NAME.search(tensor.name)) and find_num_groups(config, tensor) != 1


def _find_entries(side: list[Tensor], kind: Sequence[tuple[str, ...]]) -> dict[str, _SplitEntry]:
    """Makes up a name, such as ``attention/q_k_v/kernel``, for each complete set of parts."""
    names = {tensor.name for tensor in side}
    entries = {}
    for parts in kind:
        entry = "_".join(parts), parts
        first_part = re.compile(rf"(?<![a-z]){parts[0]}(?![a-z0-9])")
        for name in filter(first_part.search, sorted(names)):
            fused = first_part.sub(entry[0], name)
            if names.issuperset(_list_parts(fused, entry)):
                entries[fused] = entry
    return entries


def _concatenate(parts: Sequence[Tensor], name: str, entry: _SplitEntry) -> Iterator[Tensor]:
    """Yields the fused tensor, if the parts differ in at most one dim."""
    first = parts[0]
    dims = list(range(len(first.shape)))
    # Square parts fit in either dim. It is the outputs that are fused.
    if not (first.is_output_first or first.ending == "weight"):
        dims = dims[1:] + dims[:1]
    for dim in dims:
        if len({(len(part.shape), without_dims(part.shape, [dim])) for part in parts}) == 1:
            shape = list(first.shape)
            shape[dim] = sum(part.shape[dim] for part in parts)
            covers = tuple(name for part in parts for name in part.covers)
            yield first._replace(name=name, shape=tuple(shape), covers=covers, split=entry)
            return


def _list_parts(name: str, entry: _SplitEntry) -> list[str]:
    pattern, parts = entry
    return [re.sub(pattern, part, name) for part in dict.fromkeys(parts)]
