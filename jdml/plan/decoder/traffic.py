"""Predicts the collectives of a decoder's training step, and the bytes that each chip sends.

The formulas describe the result of the partitioner for ``Case.lower``. They were derived from
compiled programs, and ``tests/plan`` compares them. With b samples of s tokens on a chip and a
compute dtype of w bytes:

- Weights sharded over ``fsdp`` are gathered once for the forward and once for the backward pass.
  Attention weights are gathered twice for the backward pass, which needs them in two layouts. The
  same holds over ``expert``, for all weights but the experts (``weight_axes``).
- For a large embedding, only the required rows are sent (``jdml.models.lookup``). A large head is
  gathered in chunks, in both passes (``jdml.models.head``). Smaller tables are gathered once.
- Gradients are reduce-scattered. If ``fsdp`` covers more than one dim of a two-dimensional torus,
  they are all-reduced and each chip keeps its shard, which sends twice the bytes. On up to
  ``MAX_RING_CHIPS`` chips the gradients of a layer instead go around a ring that overlaps with the
  matmul, with two additional hops. If ``model`` also shards a layer, its reduce-scatter goes
  around a ring, with one additional hop. On several slices with more chips than that, the last
  kernels of attention and MLP are all-reduced.
- With ``model`` a layer sums ``b s embed w`` bytes twice in the forward and twice in the backward
  pass, and once more if the block is recomputed. The embedding does so once. The head sums the
  gradient of its input, in f32. Replicated keys and values have their gradients summed, in f32.
- If an axis shards the tokens but not the weights, as ``seq`` does, the gradients of the layers are
  summed by an additional all-reduce. The same holds for the shards of embedding and head; if these
  are not sharded, a single all-reduce covers all these axes.
- In a pipeline all of this happens for every micro-batch.
- ``data`` exchanges the data of the distributed algorithm, once per step or less often, in f32.
  Exact gradients of an embedding that ``fsdp`` does not shard are in the compute dtype.

The compiler for GPUs has fewer exceptions: it gathers every weight twice, always reduce-scatters
without a ring, and exchanges the embedding's gradient in f32.
"""

from jdml.compiler.costs.exchange import Transfer, all_gather_bytes, all_reduce_bytes
from jdml.plan.decoder.activation_traffic import (
    predict_expert_traffic,
    predict_pipeline_traffic,
    predict_sequence_traffic,
)
from jdml.plan.decoder.layers import count_kv_shards, mean_head_dim
from jdml.plan.decoder.sharding import WeightShard
from jdml.plan.decoder.step import ChipStep

MAX_RING_CHIPS = 16
"""Maximum number of chips for which a ring replaces the all-reduce of a layer's gradients."""
OUTPUT_KERNELS = ("attention/out/kernel", "mlp/down/kernel")
"""Kernels whose gradients a multislice program combines, and therefore does not reduce-scatter."""
MAX_REDUCE_SCATTER_BYTES = 64 * 2**20
"""The largest gradient of a head chunk for which the TPU compiler keeps a reduce-scatter.

It kept one for 37 MB (v5e, v5p), but not for 175 MB or more.
"""


def predict_traffic(step: ChipStep) -> tuple[Transfer, ...]:
    """Returns the significant collectives of a step, for one chip."""
    gather_axes = dict.fromkeys(x.gathered_over for x in step.weight_shards if x.gathered_over)
    transfers = [
        *(transfer for axes in gather_axes for transfer in _predict_weight_traffic(step, axes)),
        *_predict_table_traffic(step),
        *_predict_tensor_parallel_traffic(step),
        *predict_pipeline_traffic(step),
        *predict_sequence_traffic(step),
        *predict_expert_traffic(step),
    ]
    algorithm = step.algorithm
    shard_elements = [_count_exchanged_elements(shard, step) for shard in step.weight_shards]
    sent_bytes = algorithm.sent_bytes(step.layout.data, shard_elements)
    transfers.append(Transfer(algorithm.name, "data", sent_bytes, times=1 / algorithm.every))
    return tuple(x for x in transfers if x.sent_bytes > 0)


def _predict_weight_traffic(step: ChipStep, axes: tuple[str, ...]) -> list[Transfer]:
    """Predicts the all-gathers of weights over ``axes``, and the reductions of their gradients."""
    layer_bytes = gradient_bytes = table_bytes = 0.0
    for shard in step.weight_shards:
        if shard.gathered_over != axes or shard.path.endswith("scale"):
            continue
        if _avoids_full_gather(shard, step):
            continue  # _predict_table_traffic counts this weight.
        gather_bytes = all_gather_bytes(step.count_chips(axes), step.itemsize * shard.num_elements)
        if shard.is_in_layers:
            layer_bytes += gather_bytes * _num_gathers(shard, step)
        else:
            table_bytes += gather_bytes
            if step.replicating_axes:
                continue  # _predict_table_traffic counts the sum of its gradient.
        gradient_bytes += _count_reduction_bytes(shard, step)
    axis, num_runs = "+".join(axes), step.layout.micro_batches
    layer_bytes, gradient_bytes = num_runs * layer_bytes, num_runs * gradient_bytes
    num_layer_runs = num_runs * step.num_layers
    return [
        Transfer("weights of the layers", axis, layer_bytes, hidden=True, times=2 * num_layer_runs),
        Transfer("embedding and head", axis, num_runs * table_bytes, times=2 * num_runs),
        Transfer("gradients", axis, gradient_bytes, hidden=True, times=num_layer_runs),
    ]


def _count_reduction_bytes(shard: WeightShard, step: ChipStep) -> float:
    """Returns the bytes that a chip sends to reduce the gradient of a gathered weight once."""
    num_chips = step.count_chips(shard.gathered_over)
    sum_bytes = all_reduce_bytes(num_chips, _count_gradient_bytes(shard, step))
    scatters_by_default = step.uses_reduce_scatter(shard.gathered_over)
    fits_ring = num_chips <= MAX_RING_CHIPS
    is_combined = step.topology.num_slices > 1 and shard.path.endswith(OUTPUT_KERNELS)
    is_scattered = scatters_by_default or (shard.is_in_layers and fits_ring)
    if not is_scattered or (is_combined and not fits_ring):
        return sum_bytes
    if not (step.topology.is_tpu and shard.is_in_layers and num_chips > 2):
        return sum_bytes / 2
    # A ring that overlaps with the matmul takes one extra hop. A ring around one of two torus dims
    # takes two.
    num_extra_hops = int("model" in shard.axes) if scatters_by_default else 2
    return sum_bytes / 2 * ((num_chips - 1 + num_extra_hops) / (num_chips - 1))


def _count_gradient_bytes(shard: WeightShard, step: ChipStep) -> int:
    """Returns the bytes of a gathered weight's gradient, before it is reduced."""
    itemsize = step.head_gradient_itemsize if shard.path.startswith("head") else step.itemsize
    return itemsize * shard.num_elements * step.count_chips(shard.gathered_over)


def _predict_table_traffic(step: ChipStep) -> list[Transfer]:
    """Predicts the traffic for head chunks, embedding rows, and the sums of their gradients.

    The sums are needed if an axis shards the tokens but not the tables. They cover the full table
    if it is gathered at once, and otherwise only the chip's shard.
    """
    config, layout, transfers = step.config, step.layout, []
    axis, num_chips = "+".join(step.table_axes), step.count_chips(step.table_axes)
    if num_chunks := step.num_head_chunks:
        head_elements = config.embed_dim * config.vocab_size / layout.model
        # A single chunk is gathered only once. TPUs all-reduce the f32 gradient of a large one.
        chunk_gradient_bytes = 4 * head_elements / num_chunks
        is_all_reduced = step.topology.is_tpu and chunk_gradient_bytes > MAX_REDUCE_SCATTER_BYTES
        bytes_per_element = min(num_chunks, 2) * step.itemsize + 4 * (2 if is_all_reduced else 1)
        shard_bytes = bytes_per_element * head_elements / num_chips
        sent_bytes = layout.micro_batches * all_gather_bytes(num_chips, shard_bytes)
        num_calls = 3 * num_chunks * layout.micro_batches
        transfers.append(Transfer("head, a piece at a time", axis, sent_bytes, times=num_calls))
    if step.sends_embedding_rows:  # token ids and rows forward, and gradients backward
        bytes_per_token = 4 + 2 * config.embed_dim * step.itemsize / num_chips
        sent_bytes = all_gather_bytes(num_chips, step.num_tokens * bytes_per_token)
        transfers.append(Transfer("rows of the embedding", axis, sent_bytes, times=3))
    if not step.replicating_axes or layout.stage > 1:
        return transfers
    all_axes = (*step.table_axes, *step.replicating_axes)
    bytes_by_axes = dict.fromkeys((step.replicating_axes, all_axes), 0.0)
    for shard in (x for x in step.weight_shards if not x.is_in_layers):
        if _avoids_full_gather(shard, step):
            axes, gradient_bytes = step.replicating_axes, 4 * shard.num_elements
        else:
            axes, gradient_bytes = all_axes, _count_gradient_bytes(shard, step)
        bytes_by_axes[axes] += all_reduce_bytes(step.count_chips(axes), gradient_bytes)
    for axes, sent_bytes in bytes_by_axes.items():
        label = "gradients of embedding and head"
        transfers.append(Transfer(label, "+".join(axes), sent_bytes, times=2))
    return transfers


def _avoids_full_gather(shard: WeightShard, step: ChipStep) -> bool:
    """Checks whether this is a head that is sent in chunks, or an embedding sent by rows."""
    if shard.path.startswith("head"):
        return bool(step.num_head_chunks)
    return shard.path.startswith("embed") and step.sends_embedding_rows


def _count_exchanged_elements(shard: WeightShard, step: ChipStep) -> int:
    """Returns the size of a parameter's data-parallel exchange, in units of f32 elements."""
    is_exact = step.algorithm.codec is None and not step.algorithm.averages
    is_replicated = not step.table_axes and step.layout.stage == 1
    if step.topology.is_tpu and is_exact and is_replicated and shard.path.startswith("embed"):
        # The gradient is summed in the compute dtype and only then converted to f32.
        return shard.num_elements * step.itemsize // 4
    return shard.num_elements


def _num_gathers(shard: WeightShard, step: ChipStep) -> int:
    # If the sequence is sharded, tokens are not flattened, and the output projection needs one
    # gather fewer.
    saves_gather = step.layout.seq > 1 and "attention/out" in shard.path
    return 3 if step.topology.is_tpu and "attention" in shard.path and not saves_gather else 2


def _predict_tensor_parallel_traffic(step: ChipStep) -> list[Transfer]:
    """Predicts the all-reduces of activations and their gradients over ``model``."""
    config, num_shards, num_tokens = step.config, step.layout.model, step.num_tokens
    stream_elements = num_tokens * config.embed_dim
    num_sums = (5 if config.recomputes == "full" else 4) * config.num_layers + 1
    layer_bytes = num_sums * all_reduce_bytes(num_shards, step.itemsize * stream_elements)
    replicates_kv = count_kv_shards(config, num_shards) < num_shards
    kv_width = mean_head_dim(config, times_kv_heads=True) if replicates_kv else 0
    kv_bytes = config.num_layers * all_reduce_bytes(num_shards, 2 * 4 * num_tokens * kv_width)
    # The loss reduces three values per token: max logit, sum of exponentials, and target logit.
    input_gradient_bytes = step.head_gradient_itemsize * stream_elements
    loss_bytes = all_reduce_bytes(num_shards, input_gradient_bytes + 4 * num_tokens * 3)
    num_chunks, _ = step.loss_chunks
    num_loss_sums = num_chunks + 2 if step.num_head_chunks else 3 * num_chunks
    return [
        Transfer("sums over heads and hidden units", "model", layer_bytes, times=num_sums),
        Transfer("gradients of keys and values", "model", kv_bytes, times=2 * config.num_layers),
        Transfer("loss", "model", loss_bytes, times=num_loss_sums),
    ]
