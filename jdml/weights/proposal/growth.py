"""Recognizes a grown vocabulary, so that a proposal keeps the trained rows with ``grow``."""

import re
from collections.abc import Mapping

from jdml.weights.proposal.modules import TensorType, TensorTypes

_TABLE = re.compile("emb|table|tok|vocab|wte|wpe", re.IGNORECASE)


def infer_types_before_growth(
    source: TensorTypes, model: TensorTypes, pairs: Mapping[str, str]
) -> dict[str, TensorType]:
    """Returns the former types of the grown tables, and of other arrays with a dim of their size.

    Args:
      source, model: The tensors and the arrays for which nothing of the right shape was found.
      pairs: Maps names in the source to names in the model, where these are known.
    """
    former_sizes = {}
    for new in filter(_TABLE.search, model):
        shape = model[new].shape
        olds = [x for x in source if pairs.get(x) == new] or filter(_TABLE.search, source)
        shapes = [source[old].shape for old in olds]
        # Of several smaller tables with this width, the others probably embed positions.
        if rows := [x[0] for x in shapes if len(x) == 2 and x[1:] == shape[1:] and x[0] < shape[0]]:
            former_sizes[shape[0]] = max(rows)
    types = {}
    for name, (shape, is_float) in model.items():
        if dims := [dim for dim, size in enumerate(shape) if size in former_sizes]:
            former = (former_sizes[x] if dim == dims[0] else x for dim, x in enumerate(shape))
            types[name] = TensorType(tuple(former), is_float)
    return types
