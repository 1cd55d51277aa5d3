"""The per-chip sizes of a decoder's training step, shared by the planner's cost formulas.

``ChipStep`` derives the counts on one chip from a model, a batch and a mesh layout. It also mirrors
the model's choices of how to gather the tables.
"""

import math
from dataclasses import dataclass
from functools import cached_property

from jdml.compiler.costs.algorithm import Algorithm
from jdml.compiler.costs.chips.hardware import CHIPS, JAX_MEMORY_FRACTION
from jdml.compiler.costs.chips.topology import Topology
from jdml.compiler.costs.layout import Layout
from jdml.models import TransformerConfig
from jdml.models.head import has_room
from jdml.models.lookup import SMALL_VOCABULARY
from jdml.models.loss import is_cut, num_chunks
from jdml.plan.decoder.sharding import WeightShard, get_weight_shards, weight_axes


@dataclass(frozen=True)
class ChipStep:
    """The portion of a training step that runs on one chip.

    Attributes:
      topology: The chips; their torus determines whether gradients are reduce-scattered.
      batch: Samples per step, on all chips together.
      seq: Tokens per sample.
    """

    config: TransformerConfig
    topology: Topology
    layout: Layout
    batch: int
    seq: int
    algorithm: Algorithm

    @property
    def itemsize(self) -> int:
        """Bytes of an element in the compute dtype."""
        return self.config.compute_dtype.itemsize

    @property
    def num_tokens(self) -> int:
        """The number of tokens on the chip, summed over all micro-batches."""
        return self.batch // self.layout.num_batch_shards * (self.seq // self.layout.seq)

    @property
    def num_micro_tokens(self) -> int:
        """The number of tokens on the chip per micro-batch."""
        return self.num_tokens // self.layout.micro_batches

    @property
    def stream_bytes(self) -> int:
        """The bytes of one micro-batch's residual stream, ``[batch, seq, embed]``."""
        return self.itemsize * self.num_micro_tokens * self.config.embed_dim

    @property
    def num_layers(self) -> int:
        return self.layout.layers_of(self.config)

    @cached_property
    def weight_shards(self) -> tuple[WeightShard, ...]:
        return get_weight_shards(self.config, self.layout)

    @property
    def num_params(self) -> int:
        return sum(shard.num_elements for shard in self.weight_shards)

    @property
    def num_layer_params(self) -> int:
        return sum(shard.num_elements for shard in self.weight_shards if shard.is_in_layers)

    @property
    def num_gathered_params(self) -> int:
        """The number of parameters of the chip's layers after FSDP's all-gathers."""
        in_layers = (shard for shard in self.weight_shards if shard.is_in_layers)
        return sum(x.num_elements * self.count_chips(x.gathered_over) for x in in_layers)

    def count_chips(self, axes: tuple[str, ...]) -> int:
        """Returns the product of the sizes of these mesh axes."""
        return math.prod(getattr(self.layout, axis) for axis in axes)

    @cached_property
    def table_axes(self) -> tuple[str, ...]:
        """The axes of size above 1 over which embedding and head are gathered."""
        return tuple(x for x in weight_axes(self.config, self.layout) if self.count_chips((x,)) > 1)

    @property
    def replicating_axes(self) -> tuple[str, ...]:
        """The axes that shard a worker's tokens, but replicate the embedding and the head."""
        active = (axis for axis in ("expert", "seq") if self.count_chips((axis,)) > 1)
        return tuple(axis for axis in active if axis not in self.table_axes)

    def uses_reduce_scatter(self, axes: tuple[str, ...]) -> bool:
        """Checks whether gradients are reduce-scattered, rather than all-reduced and sliced."""
        # The exception is a 2-D torus on which the axes span more chips than its longest side.
        return self.topology.chip.dims != 2 or self.count_chips(axes) <= max(self.topology.shape)

    @property
    def num_vocab_shards(self) -> int:
        """The number of vocabulary shards. A pipeline does not shard the vocabulary."""
        return 1 if self.layout.stage > 1 else self.layout.model

    @property
    def num_head_params(self) -> int:
        """The number of elements of the chip's output head after the all-gather."""
        return self.config.embed_dim * self.config.vocab_size // self.num_vocab_shards

    @property
    def sends_embedding_rows(self) -> bool:
        """Whether rows of the embedding are exchanged, instead of gathering the table."""
        return bool(self.table_axes) and self.config.vocab_size > SMALL_VOCABULARY

    @property
    def _holds_all_logits(self) -> bool:
        """Whether a sharded head is gathered at once, because a GPU has enough memory."""
        chip, config = CHIPS.get(self.topology.chip.name), self.config
        if chip is None or not (self.topology.is_gpu and self.sends_embedding_rows):
            return False
        physical_bytes = chip.memory / JAX_MEMORY_FRACTION
        num_columns = config.vocab_size // self.num_vocab_shards
        return has_room(physical_bytes, self.num_micro_tokens, config.embed_dim, num_columns)

    @property
    def num_head_chunks(self) -> int | None:
        """The chunks of the vocabulary in which the head is gathered; None for all at once."""
        config = self.config
        is_loss_chunked = is_cut(self.seq, config.vocab_size)
        if not (self.sends_embedding_rows and is_loss_chunked) or self._holds_all_logits:
            return None
        # Each chunk of the head is at most as large as one layer.
        return math.ceil(config.embed_dim * config.vocab_size / config.num_layer_params)

    @property
    def loss_chunks(self) -> tuple[int, int]:
        """The pair ``(chunks of a micro-batch's tokens in the loss, logits per chunk)``."""
        vocab_size = self.config.vocab_size
        num_vocab_splits = self.num_vocab_shards * (self.num_head_chunks or 1)
        num_logits = -(-self.num_micro_tokens * vocab_size // num_vocab_splits)  # rounded up
        if self._holds_all_logits:
            return 1, num_logits
        gpu_logits = num_logits if self.topology.is_gpu else None
        num_loss_chunks = num_chunks(self.seq, vocab_size, gpu_logits, self.layout.seq)
        return num_loss_chunks, num_logits // num_loss_chunks

    @property
    def logit_chunk_bytes(self) -> int:
        _, logits_per_chunk = self.loss_chunks
        return 4 * logits_per_chunk

    @property
    def head_gradient_itemsize(self) -> int:
        """Bytes of an element in the results of the head's backward matmuls."""
        return self.itemsize if self.topology.is_gpu and self.num_head_chunks is None else 4
