"""Compares the largest exchange of a compiled step with the size of one layer.

A **layer's share** is the amount that is exchanged at once if the program processes layers one by
one. For parameters it is one decoder layer as sharded over ``model`` but gathered over ``fsdp``, in
the dtype of the collective. For activations it is a chip's part of the residual stream, [batch,
seq, embed]. The embedding and the head count as separate layers, exchanged in pieces of at most
this size. Exchanges over ``model``, and all-to-alls over ``fsdp``, carry activations; all others
carry parameters and their gradients.

If no exchange of a program is larger than this, its memory for exchanges does not grow with the
depth of the model or with its vocabulary, and it can exchange one layer while it computes another.
"""

import re
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

from jdml.compiler.costs.layout import Layout
from jdml.models import TransformerConfig


@dataclass(frozen=True)
class Largest:
    """The largest exchange of one class.

    Attributes:
      row: The exchange, from ``compiled_traffic``; ``row["largest"]`` is its size in bytes.
      share: A layer's share in the same dtype, in bytes.
    """

    row: dict[str, Any]
    share: float

    @property
    def layers(self) -> float:
        """The size of the exchange in layers' shares; it should be at most 1."""
        return self.row["largest"] / self.share


def largest(
    rows: Iterable[dict[str, Any]], config: TransformerConfig, layout: Layout, batch: int, seq: int
) -> dict[str, Largest]:
    """The largest exchange, relative to its share, of ``"parameters"`` and of ``"activations"``.

    Args:
      rows: The result of ``compiled_traffic``.
      config: The model.
      layout: The mesh.
      batch: Samples per step, on all chips together.
      seq: Tokens per sample.
    """
    tokens = batch // layout.num_batch_shards * (seq // layout.seq)
    elements = {
        "parameters": config.num_layer_params / layout.model,
        "activations": tokens * config.embed_dim,
    }
    found: dict[str, Largest] = {}
    for row in rows:
        passing = row["axes"] == ["model"] or (row["axes"], row["kind"]) == (["fsdp"], "all-to-all")
        name = "activations" if passing else "parameters"
        one = Largest(row, elements[name] * _width(row["dtype"]))
        if name not in found or one.layers > found[name].layers:
            found[name] = one
    return found


def _width(dtypes: str) -> int:
    """Bytes per element; of several dtypes those of the narrowest."""
    widths = [re.search(r"\d+", dtype) for dtype in dtypes.split(",")]
    return min(max(int(width[0]) // 8, 1) if width else 1 for width in widths)
