"""Estimates the extra cost of ragged matmuls, as used in mixtures of experts, on GPUs and CPUs.

A ragged matmul multiplies each group of rows by a different kernel. TPUs support it natively.
Elsewhere, jdml pads the groups to fixed-size blocks, or XLA expands it to a masked dense matmul.
Under expert parallelism, the rows arrive in buffers with spare slots (``jdml.models.experts``).
"""

from typing import NamedTuple

from jdml.models.experts.batched import blocks_of
from jdml.models.experts.dropless import SLACK, rows_of_round
from jdml.models.experts.placed import sizes_of
from jdml.models.experts.products import block_size
from jdml.plan.traced.activations import ActivationMemory
from jdml.plan.traced.mixtures import is_bias_lookup
from jdml.tracing.graph import MatmulOp
from jdml.tracing.ragged import GROUP


class RaggedOverhead(NamedTuple):
    """The overhead of one ragged matmul.

    Attributes:
      factor: The ratio of executed FLOPs to useful FLOPs.
      temporary_bytes: The per-chip bytes of temporary arrays while the matmul runs.
      sent_slots: The slots per row in a dense all-to-all over ``expert``.
    """

    factor: float = 1.0
    temporary_bytes: float = 0.0
    sent_slots: float = 1.0


def estimate_ragged_overhead(
    matmul: MatmulOp, activations: ActivationMemory, on_tpus: bool
) -> RaggedOverhead:
    """Returns a matmul's overhead for one micro-batch. Ordinary matmuls have none."""
    if (
        (ragged := matmul.ragged) is None
        or on_tpus
        or not ragged.num_rows
        or is_bias_lookup(matmul)
    ):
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
    parts = activations.layout.expert if activations.sharded_experts else 1
    # Only the first round of the exchange counts, which suffices for a balanced router.
    sent_slots = parts * rows_of_round(rows, 1, groups, parts)[0] / rows
    if ragged.platform == "gpu" and parts > 1:
        sizes = sizes_of(rows, 1, groups, parts, SLACK)
        padded_rows, kernel_copies = sizes.num_places, sizes.num_early / sizes.num_own
    elif ragged.platform == "gpu":
        blocks = blocks_of(rows, 1, groups)
        padded_rows, kernel_copies = blocks.num_places, blocks.num_further / groups
    else:
        groups //= parts
        padded_rows, kernel_copies = rows + groups * block_size(rows, groups, ragged.platform), 0
    # The gradients of the kernels and of their copies are summed in float32.
    gradient_bytes = (
        (1 + kernel_copies) * activations.shard_bytes(kernels) * 4 / kernels.dtype.itemsize
    )
    factor = padded_rows / rows
    return RaggedOverhead(factor, factor * sum(row_bytes) + gradient_bytes, sent_slots)
