"""A decoder's training step on one chip, with the sizes that all formulas share."""

import math
from dataclasses import dataclass
from functools import cached_property

from jdml.models import TransformerConfig
from jdml.models.head import has_room
from jdml.models.lookup import SMALL_VOCABULARY
from jdml.models.loss import is_cut, num_chunks
from jdml.plan.algorithm import Algorithm
from jdml.plan.chips.hardware import CHIPS, JAX_MEMORY_FRACTION
from jdml.plan.chips.topology import Topology
from jdml.plan.decoder.sharding import WeightShard, get_weight_shards, weight_axes
from jdml.plan.layout import Layout


@dataclass(frozen=True)
class ChipStep:
    """One chip's part of a step.

    Attributes:
      config: The model.
      topology: The chips; their torus determines the collective for gradients, and so their form.
      layout: The mesh.
      batch: Samples per step, on all chips together.
      seq: Tokens per sample.
      algorithm: The distributed algorithm.
    """

    config: TransformerConfig
    topology: Topology
    layout: Layout
    batch: int
    seq: int
    algorithm: Algorithm

    @property
    def width(self) -> int:
        """Bytes of an element in the compute dtype."""
        return self.config.compute_dtype.itemsize

    @property
    def tokens(self) -> int:
        """The chip's tokens, of all micro-batches."""
        return self.batch // self.layout.samples * (self.seq // self.layout.seq)

    @property
    def micro_tokens(self) -> int:
        """The chip's tokens of one micro-batch."""
        return self.tokens // self.layout.micro_batches

    @property
    def layers(self) -> int:
        return self.layout.layers_of(self.config)

    @cached_property
    def shares(self) -> tuple[WeightShard, ...]:
        return get_weight_shards(self.config, self.layout)

    @property
    def held(self) -> int:
        """The number of parameters that the chip stores."""
        return sum(one.elements for one in self.shares)

    @property
    def stacked(self) -> int:
        """Those of ``held`` that belong to the layers."""
        return sum(one.elements for one in self.shares if one.stacked)

    @property
    def gathered(self) -> int:
        """The elements of all of the chip's layers after they were gathered."""
        return sum(x.elements * self.parts(x.gathered_over) for x in self.shares if x.stacked)

    def parts(self, axes: tuple[str, ...]) -> int:
        """The number of chips on these axes."""
        return math.prod(getattr(self.layout, axis) for axis in axes)

    @cached_property
    def table_axes(self) -> tuple[str, ...]:
        """The axes longer than 1 over which embedding and head are gathered."""
        return tuple(a for a in weight_axes(self.config, self.layout) if self.parts((a,)) > 1)

    @property
    def replicating_axes(self) -> tuple[str, ...]:
        """The other axes that shard the tokens of a worker."""
        longer = (axis for axis in ("expert", "seq") if self.parts((axis,)) > 1)
        return tuple(axis for axis in longer if axis not in self.table_axes)

    def returns_scattered(self, axes: tuple[str, ...]) -> bool:
        """Whether gradients are reduce-scattered over the axes, and not all-reduced and sliced."""
        return self.topology.chip.dims != 2 or self.parts(axes) <= max(self.topology.shape)

    @property
    def vocab_parts(self) -> int:
        """The shards of the vocabulary, which a pipeline does not divide."""
        return 1 if self.layout.stage > 1 else self.layout.model

    @property
    def head(self) -> int:
        """The elements of the chip's head after it was gathered."""
        return self.config.embed_dim * self.config.vocab_size // self.vocab_parts

    @property
    def exchanges_rows(self) -> bool:
        """Whether rows of the embedding are exchanged, instead of gathering the table."""
        return bool(self.table_axes) and self.config.vocab_size > SMALL_VOCABULARY

    @property
    def _holds_all_logits(self) -> bool:
        """Whether a sharded head is gathered at once, because a GPU has room for it."""
        chip, config = CHIPS.get(self.topology.chip.name), self.config
        if chip is None or not (self.topology.is_gpu and self.exchanges_rows):
            return False
        columns = config.vocab_size // self.vocab_parts
        return has_room(
            chip.memory / JAX_MEMORY_FRACTION, self.micro_tokens, config.embed_dim, columns
        )

    @property
    def num_pieces(self) -> int | None:
        """Number of pieces in which the head is gathered; None if it is gathered at once."""
        config = self.config
        if self.exchanges_rows and is_cut(self.seq, config.vocab_size):
            pieces = math.ceil(config.embed_dim * config.vocab_size / config.num_layer_params)
            return None if self._holds_all_logits else pieces
        return None

    @property
    def loss_chunks(self) -> tuple[int, int]:
        """The number of chunks of a micro-batch's loss, and the logits of one."""
        vocab, parts = self.config.vocab_size, self.vocab_parts * (self.num_pieces or 1)
        logits = -(-self.micro_tokens * vocab // parts)
        if self._holds_all_logits:
            return 1, logits
        on_gpu = logits if self.topology.is_gpu else None
        number = num_chunks(self.seq, vocab, on_gpu, self.layout.seq)
        return number, logits // number

    @property
    def head_gradient_width(self) -> int:
        """Bytes of an element in the results of the head's backward products."""
        return self.width if self.topology.is_gpu and self.num_pieces is None else 4
