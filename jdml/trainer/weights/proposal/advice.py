"""The part of a load's error that shows both sides, and the arguments that are ready to paste."""

import json
from collections.abc import Iterable, Iterator, Sequence

import jax
import jax.numpy as jnp
import numpy as np

from jdml._checks import abridged
from jdml.trainer.weights.loading.source import WeightSource
from jdml.trainer.weights.names import NamedLeaf
from jdml.trainer.weights.proposal.arguments import LoadProposal, TensorCatalog, propose_arguments
from jdml.trainer.weights.proposal.listing import format_listing
from jdml.trainer.weights.proposal.modules import TensorType
from jdml.trainer.weights.proposal.pairing import TensorPair
from jdml.trainer.weights.translation import TensorTranslation


def format_advice(
    source: WeightSource,
    given: TensorTranslation,
    leaves: Sequence[NamedLeaf],
    targets: Sequence[jax.ShapeDtypeStruct],
    list_tensors: bool,
) -> list[str]:
    """Lines for the error of a source that does not fit the model's ``leaves``."""
    arrays = [(leaf, x) for leaf, x in zip(leaves, targets, strict=True) if not leaf.is_random]
    model = TensorCatalog(
        {name: _make_tensor_type(x.shape, x.dtype) for leaf, x in arrays for name in leaf.names},
        [leaf.names for leaf, _ in arrays],
    )
    # Exports up to 0.5 hold the counters of random streams, which a load passes over.
    counters = {name for leaf in leaves if leaf.is_random for name in leaf.names}
    weights = {
        name: [name] for name in source.tensors if given.translate_name(name) not in counters
    }
    for alias, name in source.aliases.items():
        weights.get(name, []).append(alias)
    types = {
        x: _make_tensor_type(*source.tensors[name][:2])
        for name, own in weights.items()
        for x in own
    }
    stored = TensorCatalog(types, list(weights.values()))

    lines = []
    if list_tensors:
        lines += ["The source has:", *_indent(format_listing(stored.types))]
        lines += ["The model has:", *_indent(format_listing(model.types))]
    if proposal := propose_arguments(stored, model, given):
        keeps_rename = given.rename is not None and proposal.rules == []
        lines.append(
            "These arguments fit the shapes"
            + (", with your rename=" if keeps_rename else "")
            + ". They are a guess: check each line with a comment, and compare the outputs once."
        )
        lines += _indent(_format_arguments(proposal))
    return lines


def _make_tensor_type(shape: tuple[int, ...], dtype: np.dtype | None) -> TensorType:
    return TensorType(shape, dtype is None or jnp.issubdtype(dtype, jnp.inexact))


def _format_arguments(proposal: LoadProposal) -> Iterator[str]:
    """Python's keyword arguments, line by line."""
    if proposal.rules is None:
        entries = (
            f"{_format_literal(x.source_name)}: {_format_literal(x.model_name)},{_format_comment([x])}"
            for x in proposal.pairs
        )
        yield from ("rename={", *_indent(entries), "}.get,")
    elif proposal.rules:
        entries = (
            f"{_format_literal(pattern)}: {_format_literal(replacement)},{_format_comment(pairs)}"
            for pattern, replacement, pairs in proposal.rules
        )
        yield from ("rename={", *_indent(entries), "},")
    doubt = f"  # check the order of {abridged(proposal.uncertain, 3)}" * bool(proposal.uncertain)
    if isinstance(proposal.transpose, dict):
        orders = ", ".join(
            f"{_format_literal(x)}: {order}" for x, order in proposal.transpose.items()
        )
        yield f"transpose={{{orders}}},{doubt}"
    elif proposal.transpose:
        yield f"transpose={_format_literal('|'.join(proposal.transpose))},{doubt}"
    elif doubt:
        yield f"transpose=None,{doubt}"
    if proposal.reshape:
        yield f"reshape={_format_literal('|'.join(proposal.reshape))},"
    skipped = [f"{_format_literal(x)},  # only in the source: not read" for x in proposal.unused]
    skipped += [
        f"{_format_literal(x)},  # not filled: keeps its initial values" for x in proposal.missing
    ]
    if skipped:
        yield from ("skip=[", *_indent(skipped), "],")


def _format_comment(pairs: Sequence[TensorPair]) -> str:
    if rivals := [pair.alternative for pair in pairs if pair.alternative is not None]:
        return f"  # tie with {rivals[0]}"
    return "  # by size alone" * any(pair.is_by_size for pair in pairs)


def _format_literal(text: str) -> str:
    """The text in Python, as a raw string if it has a backslash."""
    if "\\" in text and '"' not in text and text.isprintable() and not text.endswith("\\"):
        return f'r"{text}"'
    return json.dumps(text, ensure_ascii=False)


def _indent(lines: Iterable[str]) -> list[str]:
    return [f"    {line}" for line in lines]
