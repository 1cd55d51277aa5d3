"""What a ragged matmul really takes outside of TPUs: padded blocks, or a dense matmul."""

from typing import NamedTuple

from jdml.models.experts.batched import blocks_of
from jdml.models.experts.products import block_size
from jdml.plan.traced.activations import ActivationMemory
from jdml.tracing.graph import MatmulOp
from jdml.tracing.ragged import GROUP


class RaggedOverhead(NamedTuple):
    """Its operations over those that its rows need, and the bytes on a chip while it runs."""

    factor: float = 1.0
    temporary_bytes: float = 0.0


def estimate_ragged_overhead(
    matmul: MatmulOp, activations: ActivationMemory, on_tpus: bool
) -> RaggedOverhead:
    """That of a micro-batch's product; any other than a ragged one has none."""
    if (ragged := matmul.ragged) is None or on_tpus or not ragged.num_rows:
        return RaggedOverhead()
    arrays = list(zip(matmul.arrays, ragged.indices[:3], strict=True))
    (kernels,) = (x for x, names in arrays if GROUP in names)
    with_rows = [x for x, names in arrays if GROUP not in names]
    row_bytes, groups = list(map(activations.shard_bytes, with_rows)), ragged.num_groups
    if ragged.platform is None:
        # XLA masks a copy of the rows for each group, and transposes it for the gradient.
        return RaggedOverhead(groups, 2 * groups * max(row_bytes))
    is_split = any("batch" in activations.choice.get_dim_roles(x) for x in with_rows)
    parts = activations.layout.samples * activations.accumulate if is_split else 1
    rows = -(-ragged.num_rows // parts)
    if ragged.platform == "gpu":
        blocks = blocks_of(rows, 1, groups)
        places, copies = blocks.num_places, blocks.num_further / groups
    else:
        places, copies = rows + groups * block_size(rows, groups, ragged.platform), 0
    # The gradients of the kernels and of their copies are summed in float32.
    sums = (1 + copies) * activations.shard_bytes(kernels) * 4 / kernels.dtype.itemsize
    return RaggedOverhead(places / rows, places / rows * sum(row_bytes) + sums)
