"""Predicts the collectives of a step, and the bytes that each chip sends in them.

The formulas describe the result of the partitioner for ``Case.lower``. They were derived from
compiled programs, and ``tests/plan`` compares them. With b samples of s tokens on a chip and a
compute dtype of w bytes:

- Weights sharded over ``fsdp`` are gathered once for the forward and once for the backward pass.
  Those of attention are gathered twice for the backward pass, which needs them in two layouts. The
  same holds over ``expert``, for all weights but the experts (``weight_axes``).
- Of a large embedding only the required rows are sent (``jdml.models.lookup``). A large head is
  gathered in pieces, in both passes (``jdml.models.head``). Other tables are gathered once.
- Gradients are reduce-scattered. If ``fsdp`` covers more than one dim of a two-dimensional torus,
  they are all-reduced and each chip keeps its shard, which sends twice the bytes. On up to
  ``LARGEST_RING`` chips the gradients of a layer instead go around a ring that overlaps with the
  product, with two additional turns. If ``model`` also shards a layer, its reduce-scatter goes
  around a ring, with one additional turn. On several slices with more chips than that, the last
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

from jdml.plan.decoder.activation_traffic import (
    predict_expert_traffic,
    predict_pipeline_traffic,
    predict_sequence_traffic,
)
from jdml.plan.decoder.layers import count_kv_shards, mean_head_dim
from jdml.plan.decoder.sharding import WeightShard
from jdml.plan.decoder.step import ChipStep
from jdml.plan.exchange import Transfer, all_gather_bytes, all_reduce_bytes

MAX_RING_CHIPS = 16
"""Maximum number of chips for which a ring replaces the all-reduce of a layer's gradients."""
OUTPUT_KERNELS = ("attention/out/kernel", "mlp/down/kernel")
"""Kernels whose gradients are combined in a program for several slices, and so not scattered."""
MAX_REDUCE_SCATTER_BYTES = 64 * 2**20
"""Size of a piece's gradient up to which TPU's compiler keeps a reduce-scatter. It did so for 37 MB
(v5e, v5p), and not for 175 MB and more."""


def predict_traffic(step: ChipStep) -> tuple[Transfer, ...]:
    """The relevant exchanges of a step, for one chip."""
    gathers = dict.fromkeys(share.gathered_over for share in step.shares if share.gathered_over)
    transfers = [
        *(transfer for axes in gathers for transfer in _predict_weight_traffic(step, axes)),
        *_predict_table_traffic(step),
        *_predict_tensor_parallel_traffic(step),
        *predict_pipeline_traffic(step),
        *predict_sequence_traffic(step),
        *predict_expert_traffic(step),
    ]
    algorithm, sizes = (
        step.algorithm,
        [_count_exchanged_elements(share, step) for share in step.shares],
    )
    sent = algorithm.sent_bytes(step.layout.data, sizes)
    transfers.append(Transfer(algorithm.name, "data", sent, False, 1 / algorithm.every))
    return tuple(one for one in transfers if one.sent_bytes > 0)


def _predict_weight_traffic(step: ChipStep, axes: tuple[str, ...]) -> list[Transfer]:
    """Exchanges of the weights that are gathered over these axes, and of their gradients."""
    size, width, topology = step.parts(axes), step.width, step.topology
    scatters = step.returns_scattered(axes)
    gathered = returned = once = 0.0
    for share in step.shares:
        if share.gathered_over != axes or share.path.endswith("scale"):
            continue
        if _avoids_full_gather(share, step):
            continue  # see ``_tables``
        payload = width * share.elements
        if share.stacked:
            gathered += all_gather_bytes(size, payload) * _num_gathers(share, step)
        else:
            once += all_gather_bytes(size, payload)
            if step.replicating_axes:
                continue  # its gradient is summed over all these axes, see ``_tables``
        wide = step.head_gradient_width if share.path.startswith("head") else width
        scattered = scatters or (share.stacked and size <= MAX_RING_CHIPS)
        if (
            topology.num_slices > 1
            and size > MAX_RING_CHIPS
            and share.path.endswith(OUTPUT_KERNELS)
        ):
            scattered = False
        sent = all_reduce_bytes(size, wide * share.elements * size) * (0.5 if scattered else 1)
        if topology.is_tpu and share.stacked and scattered and size > 2:
            # A ring that overlaps with the product has one additional turn; a ring around one of
            # two dims has two.
            turns = 0 if scatters and "model" not in share.axes else 1 if scatters else 2
            sent *= (size - 1 + turns) / (size - 1)
        returned += sent
    over, runs = "+".join(axes), step.layout.micro_batches
    return [
        Transfer("weights of the layers", over, runs * gathered, True, 2 * runs * step.layers),
        Transfer("embedding and head", over, runs * once, False, 2 * runs),
        Transfer("gradients", over, runs * returned, True, runs * step.layers),
    ]


def _predict_table_traffic(step: ChipStep) -> list[Transfer]:
    """Exchanges for pieces of the head and rows of the embedding, and sums of their gradients.

    Sums are needed if axes shard the tokens but not the tables. They cover each chip's shard of a
    table that travels in parts, and otherwise the whole table.
    """
    config, layout, transfers = step.config, step.layout, []
    over, size = "+".join(step.table_axes), step.parts(step.table_axes)
    if pieces := step.num_pieces:
        head, runs = config.embed_dim * config.vocab_size / layout.model, layout.micro_batches
        # A single piece is gathered only once. TPUs all-reduce the gradient of a large one.
        times = 2 if step.topology.is_tpu and 4 * head / pieces > MAX_REDUCE_SCATTER_BYTES else 1
        sent = runs * all_gather_bytes(
            size, (min(pieces, 2) * step.width + 4 * times) * head / size
        )
        transfers.append(Transfer("head, a piece at a time", over, sent, False, 3 * pieces * runs))
    if step.exchanges_rows:  # token ids and rows forward, and gradients backward
        sent = all_gather_bytes(size, step.tokens * (4 + 2 * config.embed_dim * step.width / size))
        transfers.append(Transfer("rows of the embedding", over, sent, False, 3))
    others = step.replicating_axes
    if not others or layout.stage > 1:
        return transfers
    axes = (*step.table_axes, *others)
    sums = dict.fromkeys((others, axes), 0.0)
    for share in (one for one in step.shares if not one.stacked):
        if _avoids_full_gather(share, step):
            sums[others] += all_reduce_bytes(step.parts(others), 4 * share.elements)
            continue
        wide = step.head_gradient_width if share.path.startswith("head") else step.width
        whole = share.elements * step.parts(share.gathered_over)
        sums[axes] += all_reduce_bytes(step.parts(axes), wide * whole)
    what = "gradients of embedding and head"
    return transfers + [Transfer(what, "+".join(x), sent, False, 2) for x, sent in sums.items()]


def _avoids_full_gather(shard: WeightShard, step: ChipStep) -> bool:
    """Whether this is the head, and sent in pieces; or the embedding, and sent by rows."""
    if shard.path.startswith("head"):
        return bool(step.num_pieces)
    return shard.path.startswith("embed") and step.exchanges_rows


def _count_exchanged_elements(shard: WeightShard, step: ChipStep) -> int:
    """Number of f32 elements with the size of what the workers exchange for a parameter."""
    exact = step.algorithm.codec is None and not step.algorithm.averages
    is_whole = not step.table_axes and step.layout.stage == 1
    if step.topology.is_tpu and exact and is_whole and shard.path.startswith("embed"):
        # The gradient is summed in the compute dtype and only then converted to f32.
        return shard.elements * step.width // 4
    return shard.elements


def _num_gathers(shard: WeightShard, step: ChipStep) -> int:
    # If the sequence is sharded, tokens are not flattened, and the last product needs one gather
    # less.
    spared = step.layout.seq > 1 and "attention/out" in shard.path
    return 3 if step.topology.is_tpu and "attention" in shard.path and not spared else 2


def _predict_tensor_parallel_traffic(step: ChipStep) -> list[Transfer]:
    config, size, tokens = step.config, step.layout.model, step.tokens
    stream = tokens * config.embed_dim
    num_sums = (5 if config.recomputes == "full" else 4) * config.num_layers + 1
    of_layers = num_sums * all_reduce_bytes(size, step.width * stream)
    replicated = (
        mean_head_dim(config, times_kv_heads=True) if count_kv_shards(config, size) < size else 0
    )
    of_keys = config.num_layers * all_reduce_bytes(size, 2 * 4 * tokens * replicated)
    # For each position the largest logit, the sum of exponentials, and the target's logit.
    of_loss = all_reduce_bytes(size, step.head_gradient_width * stream + 4 * tokens * 3)
    chunks, _ = step.loss_chunks
    return [
        Transfer("sums over heads and hidden units", "model", of_layers, False, num_sums),
        Transfer("gradients of keys and values", "model", of_keys, False, 2 * config.num_layers),
        Transfer("loss", "model", of_loss, False, chunks + 2 if step.num_pieces else 3 * chunks),
    ]
