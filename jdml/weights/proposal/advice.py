"""Writes the advice in the error that ``load`` raises if the weights do not match the model."""

from collections.abc import Iterator, Sequence
from typing import Any

import jax
import jax.numpy as jnp

from jdml._checks import abridged
from jdml.weights.loading.quantization import Quantization
from jdml.weights.loading.source import WeightSource
from jdml.weights.names import NamedLeaf
from jdml.weights.proposal.arguments import format_arguments, format_block, format_skip
from jdml.weights.proposal.fusions import separate_parts
from jdml.weights.proposal.layouts import mark_layouts
from jdml.weights.proposal.pairing import TOO_MANY_CHOICES, link_tensors
from jdml.weights.proposal.patterns import apply_rules, make_rename_rules
from jdml.weights.proposal.tensors import NoProposalError, Tensor, format_listing, list_covered
from jdml.weights.translation import TensorTranslation

_MAX_CHARACTERS = 16_000


def format_advice(
    source: WeightSource,
    given: TensorTranslation,
    leaves: Sequence[NamedLeaf],
    targets: Sequence[jax.ShapeDtypeStruct],
    quantization: Quantization,
) -> Iterator[str]:
    """Yields lines that list both sides, and then complete the user's ``given`` arguments."""
    model = []
    for leaf, target in zip(leaves, targets, strict=True):
        is_float = jnp.issubdtype(target.dtype, jnp.inexact)
        for name in () if leaf.is_random else leaf.names:
            model.append(Tensor(name, target.shape, is_float, (leaf.name,), name != leaf.name))
    stored = _describe_source(source, given, leaves, quantization.absorbed)
    after = " after rename=" if given.rename else ""
    yield from format_block(f"The source has{after}:", format_listing(stored))
    yield from format_block("The model has:", format_listing(model))
    try:
        lines = _propose(stored, model, given, source.read_config(), quantization)
    except NoProposalError as error:
        yield str(error)
        return
    task = "Read them"
    if any("...,  # " in line for line in lines):
        task = "Replace each ... by a choice from its comment (None leaves a tensor out)"
    heading = f"Names and shapes support these arguments. {task}, and compare the outputs once."
    yield from format_block(heading, lines)


def _describe_source(
    source: WeightSource, given: TensorTranslation, leaves: Sequence[NamedLeaf], scales: set[str]
) -> list[Tensor]:
    """Returns the renamed tensors, without scales, random streams and an optimizer's state."""
    is_random = {name: leaf.is_random for leaf in leaves for name in leaf.names}
    has_own_step = any(leaf.keys[-1:] == ("step",) for leaf in leaves)
    tensors = []
    for name, first in ({x: x for x in source.tensors} | dict(source.aliases)).items():
        is_state = first in source.training_state and not (has_own_step and name.endswith("step"))
        new = given.translate_name(name)
        if new is not None and first not in scales and not is_random.get(new, is_state):
            shape, dtype, _ = source.tensors[first]
            is_float = dtype is None or jnp.issubdtype(dtype, jnp.inexact)
            tensors.append(Tensor(name, shape, is_float, (first,), name != first))
    tensors = mark_layouts(tensors, source.read_config())  # while they have their own endings
    return [tensor._replace(name=given.translate_name(tensor.name) or "") for tensor in tensors]


def _propose(
    source: list[Tensor],
    model: list[Tensor],
    given: TensorTranslation,
    config: dict[str, Any],
    quantization: Quantization,
) -> list[str]:
    """Returns the proposed arguments, as lines of Python."""
    kept = {array.covers[0] for array in model if given.skips([array.name])}
    olds = [old for old in source if not given.skips([old.name])]
    news = [new for new in model if new.covers[0] not in kept]
    links = link_tensors(olds, news, given, config) if olds and news else []
    if not (links := [part for link in links for part in separate_parts(link)]):
        return []
    used = list_covered(link.old for link in links)
    scales = {scale.name for weight, scale in quantization.kept.items() if weight in used} - used
    if dropped := sorted(scales & list_covered([olds])):
        raise NoProposalError(
            f"The model has FP8 arrays, but none for the scales {abridged(dropped, 3)}. Add them, "
            "or give the model a wider dtype, so that the weights are dequantized."
        )
    applied = (scale.name for weight, scale in quantization.scales.items() if weight in used)
    rules = make_rename_rules(links, [old.name for old in source])
    needed = apply_rules(rules, filter(None, map(given.translate_name, applied))).values()
    unused = {old.name: old for old in source if used.isdisjoint(old.covers)}
    renamed = {new: unused[old] for old, new in apply_rules(rules, unused).items() if new}
    lines = list(format_arguments(links, rules, given, config))
    skips = format_skip(links, renamed, model, kept, filter(None, needed), given)
    lines += format_block("skip=[", skips, "],")
    if sum(map(len, lines)) > _MAX_CHARACTERS:
        raise NoProposalError(TOO_MANY_CHOICES)
    return lines
