"""Formats the advice in the error that ``load`` raises if the weights do not match the model.

The advice lists the tensors of the source (the file or checkpoint being loaded) and of the model.
It then shows ``rename``, ``transpose`` and the other arguments as Python code to paste. A value
that cannot be known is ``...``, with the choices in a comment.
"""

import json
from collections.abc import Iterable, Iterator, Mapping, Sequence

import jax
import jax.numpy as jnp
import numpy as np

from jdml._checks import abridged
from jdml.weights.loading.quantization import Quantization
from jdml.weights.loading.source import WeightSource
from jdml.weights.names import NamedLeaf
from jdml.weights.proposal.arguments import LoadProposal, TensorCatalog, propose_arguments
from jdml.weights.proposal.checks import find_obstacle
from jdml.weights.proposal.layouts import DimOrder
from jdml.weights.proposal.listing import format_listing
from jdml.weights.proposal.modules import TensorType
from jdml.weights.proposal.pairing import TensorPair
from jdml.weights.translation import TensorTranslation, order_from_pytorch, selects

_OPEN_VALUE = ": ...,  # "


def format_advice(
    source: WeightSource,
    given: TensorTranslation,
    leaves: Sequence[NamedLeaf],
    targets: Sequence[jax.ShapeDtypeStruct],
    list_tensors: bool,
    quantization: Quantization,
) -> list[str]:
    """Returns the lines to append to the error message.

    Args:
      source: The weights being loaded.
      given: The arguments that the user has already passed.
      leaves, targets: The names of the model's arrays, and their shapes and dtypes.
      list_tensors: Whether to list all tensors of the source and the model before the proposal.
      quantization: The source's scales, which a proposal must not leave out.
    """
    arrays = [(leaf, x) for leaf, x in zip(leaves, targets, strict=True) if not leaf.is_random]
    model = TensorCatalog(
        {name: _make_tensor_type(x.shape, x.dtype) for leaf, x in arrays for name in leaf.names},
        [leaf.names for leaf, _ in arrays],
    )
    # Maps each tensor of the source to all its names; a tied weight has several.
    absorbed = quantization.absorbed
    weights = {x: [x] for x in _find_weight_names(source, given, leaves) if x not in absorbed}
    for alias, name in source.aliases.items():
        weights.get(name, []).append(alias)
    types = {
        x: _make_tensor_type(*source.tensors[name][:2])
        for name, names in weights.items()
        for x in names
    }
    stored = TensorCatalog(types, list(weights.values()))

    lines = []
    if list_tensors:
        lines += ["The source has:", *_indent(format_listing(stored.types))]
        lines += ["The model has:", *_indent(format_listing(model.types))]
    proposal = propose_arguments(stored, model, given, source.read_config())
    if obstacle := find_obstacle(proposal, stored, model, given):
        lines.append(obstacle)
    elif proposal and (dropped := _find_dropped_scales(proposal, given, quantization)):
        lines.append(
            f"The model has FP8 arrays, but none for the scales {abridged(dropped, 3)}. Add them, "
            "or give the model a wider dtype, so that the weights are dequantized."
        )
    elif proposal:
        if resized := _find_resized(stored, model, given, proposal):
            lines.append(
                f"The source has {abridged(resized, 3)} in other shapes. Before you skip them, "
                "check the model's sizes, such as its heads, width and vocabulary."
            )
        keeps_rename = given.rename is not None and proposal.rules == []
        arguments = _indent(_format_arguments(proposal, quantization))
        is_open = any(_OPEN_VALUE in line for line in arguments)
        task = "replace each ... as its comment says" if is_open else "read them"
        lines.append(
            "These arguments fit the shapes"
            + (", with your rename=" if keeps_rename else "")
            + f". They are a guess: {task}, and compare the outputs once."
        )
        lines += arguments
    return lines


def _find_dropped_scales(
    proposal: LoadProposal, given: TensorTranslation, quantization: Quantization
) -> list[str]:
    """Returns the scales without which the proposal would load FP8 values, unless the user does."""
    paired = {pair.source_name for pair in proposal.pairs}
    scales = (scale.name for weight, scale in quantization.kept.items() if weight in paired)
    unpaired = {old: given.translate_name(old) for old in scales if old not in paired}
    return [old for old, name in unpaired.items() if name is not None and not given.skips([name])]


def _find_resized(
    source: TensorCatalog, model: TensorCatalog, given: TensorTranslation, proposal: LoadProposal
) -> list[str]:
    """Returns the names that both sides have in different shapes, and that the proposal skips."""
    shapes = {given.translate_name(old): x.shape for old, x in source.types.items()}
    differing = (name for name, x in model.types.items() if shapes.get(name, x.shape) != x.shape)
    return [x for x in differing if selects(proposal.missing, [x]) and not given.skips([x])]


def _find_weight_names(
    source: WeightSource, given: TensorTranslation, leaves: Sequence[NamedLeaf]
) -> Iterator[str]:
    """Yields the source's names, except those of random streams and of an optimizer's state."""
    is_random = {name: leaf.is_random for leaf in leaves for name in leaf.names}
    has_own_step = any(leaf.keys[-1:] == ("step",) for leaf in leaves)
    for name in source.tensors:
        if (new := given.translate_name(name)) is not None and new in is_random:
            if not is_random[new]:
                yield name
        elif name not in source.training_state or (has_own_step and name.endswith("step")):
            yield name


def _make_tensor_type(shape: tuple[int, ...], dtype: np.dtype | None) -> TensorType:
    return TensorType(shape, dtype is None or jnp.issubdtype(dtype, jnp.inexact))


def _format_arguments(proposal: LoadProposal, quantization: Quantization) -> Iterator[str]:
    """Yields the proposal as lines of Python keyword arguments."""
    # None means that no patterns were found, so every name is listed. An empty list means that no
    # new rename= is needed.
    if proposal.rules is None:
        entries = (_format_renaming(x.source_name, x.model_name, [x]) for x in proposal.pairs)
        # This function would leave out the scales that it does not list.
        scaled = (x.source_name for x in proposal.pairs if x.source_name in quantization.scales)
        names = (_format_literal(quantization.scales[name].name) for name in scaled)
        scales = (f"{name}: {name}," for name in names)
        yield from ("rename={", *_indent(entries), *_indent(scales), "}.get,")
    elif proposal.rules:
        entries = (_format_renaming(*rule) for rule in proposal.rules)
        yield from ("rename={", *_indent(entries), "},")
    yield from _format_stack(proposal.stack)
    if proposal.split:
        yield from ("split={", *_indent(_format_split(proposal)), "},")
    if isinstance(proposal.transpose, dict):
        orders = _format_orders(proposal.transpose, proposal.open_transpose)
        yield from ("transpose={", *_indent(orders), "},")
    elif proposal.transpose:
        yield f"transpose={_format_literal('|'.join(proposal.transpose))},"
    if proposal.reshape:
        yield f"reshape={_format_literal('|'.join(proposal.reshape))},"
    if proposal.grow:
        patterns = _format_literal("|".join(proposal.grow))
        yield f"grow={patterns},  # larger in the model: the trained values come first"
    skipped = [f"{_format_literal(x)},  # only in the source: not read" for x in proposal.unused]
    skipped += [
        f"{_format_literal(x)},  # not filled: keeps its initial values" for x in proposal.missing
    ]
    if skipped:
        yield from ("skip=[", *_indent(skipped), "],")


def _format_stack(stack: Mapping[str, int]) -> Iterator[str]:
    """Yields the shortest form of ``stack``, if there is one."""
    patterns = list(map(_format_literal, stack))
    if any(stack.values()):
        entries = (f"{text}: {dim}" for text, dim in zip(patterns, stack.values(), strict=True))
        yield f"stack={{{', '.join(entries)}}},"
    elif len(patterns) > 1:
        yield f"stack=[{', '.join(patterns)}],"
    elif patterns:
        yield f"stack={patterns[0]},"


def _format_parts(parts: Sequence[str]) -> str:
    distinct = dict.fromkeys(parts)
    factor = f" * {len(parts) // len(distinct)}" if len(parts) > len(distinct) else ""
    return f"[{', '.join(map(_format_literal, distinct))}]{factor}"


def _format_split(proposal: LoadProposal) -> Iterator[str]:
    for pattern, parts in proposal.split.items():
        value = _format_parts(parts)
        if side := proposal.open_split.get(pattern):
            yield _format_open_entry(
                pattern,
                f"{value} if the {side} has them in this order; "
                "append * num_heads if they alternate by head",
            )
        else:
            yield f"{_format_literal(pattern)}: {value},"


def _format_orders(orders: Mapping[str, DimOrder], open_patterns: Sequence[str]) -> Iterator[str]:
    for pattern, order in orders.items():
        if pattern in open_patterns:
            yield _format_open_entry(
                pattern,
                f"{order_from_pytorch(len(order))} if the source and the model order the dims "
                f"differently, as PyTorch and Flax do; otherwise {tuple(sorted(order))}",
            )
        else:
            yield f"{_format_literal(pattern)}: {order},"


def _format_renaming(old: str, new: str, pairs: Sequence[TensorPair]) -> str:
    """Returns the entry of ``rename`` that covers these pairs."""
    value = _format_literal(new)
    if alternatives := [pair.alternative for pair in pairs if pair.alternative is not None]:
        return _format_open_entry(old, f"{value} if it is not mistaken for {alternatives[0]}")
    if any(pair.may_alternate for pair in pairs):
        return _format_open_entry(
            old,
            f"{value} if the model splits it as the source's code does, which may be by head; "
            "otherwise give the model a layer for each part",
        )
    comment = "  # by size alone" if any(pair.is_by_size for pair in pairs) else ""
    return f"{_format_literal(old)}: {value},{comment}"


def _format_open_entry(key: str, choices: str) -> str:
    """Returns an entry that ``load`` refuses until the user has chosen its value."""
    return f"{_format_literal(key)}{_OPEN_VALUE}{choices}"


def _format_literal(text: str) -> str:
    """Returns a Python string literal for ``text``, preferring a raw string for backslashes."""
    if "\\" in text and '"' not in text and text.isprintable() and not text.endswith("\\"):
        return f'r"{text}"'
    return json.dumps(text, ensure_ascii=False)


def _indent(lines: Iterable[str]) -> list[str]:
    return [f"    {line}" for line in lines]
