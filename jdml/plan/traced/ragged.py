"""Estimates the extra cost of ragged matmuls, as used in mixtures of experts, on GPUs and CPUs.

A ragged matmul multiplies each group of rows by a different kernel. TPUs support it natively.
Elsewhere, jdml pads the groups to fixed-size blocks, or XLA expands it to a masked dense matmul.
"""

from typing import NamedTuple

from jdml.models.experts.batched import blocks_of
from jdml.models.experts.products import block_size
from jdml.plan.traced.activations import ActivationMemory
from jdml.tracing.graph import MatmulOp
from jdml.tracing.ragged import GROUP


class RaggedOverhead(NamedTuple):
    """The overhead of one ragged matmul.

    Attributes:
      factor: The ratio of executed FLOPs to useful FLOPs.
      temporary_bytes: The per-chip bytes of temporary arrays while the matmul runs.
    """

    factor: float = 1.0
    temporary_bytes: float = 0.0


def estimate_ragged_overhead(
    matmul: MatmulOp, activations: ActivationMemory, on_tpus: bool
) -> RaggedOverhead:
    """Returns a matmul's overhead for one micro-batch. Ordinary matmuls have none."""
    if (ragged := matmul.ragged) is None or on_tpus or not ragged.num_rows:
        return RaggedOverhead()
    arrays = list(zip(matmul.arrays, ragged.indices[:3], strict=True))
    (kernels,) = (x for x, names in arrays if GROUP in names)
    row_arrays = [x for x, names in arrays if GROUP not in names]
    row_bytes, groups = list(map(activations.shard_bytes, row_arrays)), ragged.num_groups
    if ragged.platform is None:
        # XLA masks a copy of the rows for each group, and transposes it for the gradient.
        return RaggedOverhead(groups, 2 * groups * max(row_bytes))
    is_split = any("batch" in activations.choice.get_dim_roles(x) for x in row_arrays)
    num_splits = activations.layout.samples * activations.accumulate if is_split else 1
    rows = -(-ragged.num_rows // num_splits)
    if ragged.platform == "gpu":
        blocks = blocks_of(rows, 1, groups)
        padded_rows, kernel_copies = blocks.num_places, blocks.num_further / groups
    else:
        padded_rows, kernel_copies = rows + groups * block_size(rows, groups, ragged.platform), 0
    # The gradients of the kernels and of their copies are summed in float32.
    gradient_bytes = (
        (1 + kernel_copies) * activations.shard_bytes(kernels) * 4 / kernels.dtype.itemsize
    )
    return RaggedOverhead(padded_rows / rows, padded_rows / rows * sum(row_bytes) + gradient_bytes)
