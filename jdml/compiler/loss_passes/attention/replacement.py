"""Builds the fused attention equation that replaces the attention matched in a jaxpr.

The new equation is a ``jit`` call. It takes the model's query, key and value, plus the sources of
the mask. It rearranges them to the kernels' layout, runs the kernel, and restores the model's
layout and dtype.
"""

import dataclasses
import functools
import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn

from jdml._internals.equations import traced_equations
from jdml.compiler.loss_passes.attention.dim_labels import AttentionDims, DimLabels
from jdml.compiler.loss_passes.attention.mask_expressions import MaskExpression, MaskInputs
from jdml.compiler.loss_passes.attention.mask_views import MaskView
from jdml.compiler.loss_passes.attention.masks import StructuredMask
from jdml.compiler.loss_passes.attention.unfused_fallback import UnfusedFallback
from jdml.kernels.attention.backends import NO_KERNELS, TILED
from jdml.kernels.attention.implementations import loop_tile, touched_blocks
from jdml.kernels.attention.whole import Pass, attend, with_auto_axes
from jdml.kernels.backends import Choice
from jdml.runtime.optimizing import is_optimizing
from jdml.sharding.operations.kernel_exchange import DISTINCT_KEYS, RepeatedKeys
from jdml.tracing.walk import Atom

_TILE_COST = {2: 3.4, 4: 2.8}
"""The time of a score in the tiled loop on an accelerator, relative to unfused attention, by the
bytes per element. On an H100, these are ratios of roofline bounds for 16 bits, and of replayed
schedules with 32 heads per device for float32."""

_CPU_UNMASKED_LENGTH = 2048
"""On a CPU, tiles take up to 1.4 times as long with a bias, or without a mask below this length."""


@dataclasses.dataclass(frozen=True)
class FusedAttentionSpec:
    """A static, hashable description of one attention computation.

    Attributes:
      layout: The order of the dim labels that the kernels expect.
      dims: The dim labels of the model's query, key, value and output.
      scale: The multiplier of the scores.
      mask: The mask, split into the components that the kernels accept.
      fully_masked: The output of a query whose keys are all masked: either this multiple of the
        mean of the values, or a fallback that replays the model's operations.
      dtype: The compute dtype, which holds the model's operands without loss.
      precision: The matmul precision, if the model requests more than the default.
      output_mask: False for the queries whose output is set to 0.
      cudnn_bias: The bias of a direct cuDNN call. Any other bias belongs to the fallback.
      softcap: The soft cap of the scaled scores.
      folded_factors: The constants that move from the query and the key into ``scale``; see
        ``upcasts``.
      repeated_keys: The heads of the key and value that are proved to be copies.
    """

    layout: AttentionDims
    dims: tuple[DimLabels, DimLabels, DimLabels, DimLabels]
    scale: float
    mask: StructuredMask
    fully_masked: float | UnfusedFallback
    dtype: Any
    precision: str | None = None
    output_mask: MaskExpression | None = None
    cudnn_bias: MaskExpression | None = None
    softcap: float | None = None
    folded_factors: tuple[float, float] = (1.0, 1.0)
    repeated_keys: RepeatedKeys = DISTINCT_KEYS

    @property
    def length(self) -> int:
        """The number of queries or of keys, whichever is smaller."""
        return min(self.layout.shape(self.layout.score_dims[-2:]))

    @property
    def has_bias(self) -> bool:
        """Whether the kernel gets a bias."""
        if isinstance(self.fully_masked, UnfusedFallback):
            return bool(self.fully_masked.biases)
        return self.cudnn_bias is not None

    def choose_implementation(self, device: Any) -> Choice:
        """Returns what runs on the device for these shapes, dtype and masks."""
        return self._kernel.choose(device, self._qkv_types, self.mask.placeholders, self.has_bias)

    def has_slow_tiles(self, device: Any) -> bool:
        """Checks whether the device has no kernel, and would be faster without fusion."""
        choice = self.choose_implementation(device)
        if choice.backend is not TILED:
            return False
        if choice == NO_KERNELS:  # The model's own attention runs then, unless it does not fit.
            return True
        # A CPU keeps a tile in its cache, whereas an accelerator writes it to memory.
        if device.platform == "cpu":
            is_unmasked = self.mask == StructuredMask()
            return self.has_bias or (is_unmasked and self.length < _CPU_UNMASKED_LENGTH)
        num_queries, num_keys = self.layout.shape(self.layout.score_dims[-2:])
        tile = loop_tile(device.platform, self._qkv_types)
        num_tiles = len(touched_blocks(self.mask.band, (num_queries, num_keys), tile))
        cost = _TILE_COST[self.dtype.itemsize] * num_tiles * math.prod(tile)
        return cost > num_queries * num_keys

    def compute(
        self, out_aval: Any, source_dims: Sequence[DimLabels], *operands: jax.Array
    ) -> jax.Array:
        """Computes the attention output in the model's layout.

        Args:
          out_aval: The abstract value of the model's output.
          source_dims: The dim labels of each mask source.
          *operands: The query, key and value, followed by the mask sources.
        """
        layout, mask = self.layout, self.mask
        qkv = list(operands[:3])
        for index, factor in enumerate(self.folded_factors):
            if factor != 1:
                qkv[index] /= factor
        arrays: Any = map(layout.rearrange, qkv, self.dims, layout.qkv_dims)
        arrays = tuple(x.astype(self.dtype) for x in arrays)
        pairs = zip(operands[3:], source_dims, strict=True)
        sources = [layout.rearrange(x, dims, layout.score_dims) for x, dims in pairs]
        inputs = MaskInputs.for_all_queries(sources, *arrays[:2])
        if isinstance(self.fully_masked, UnfusedFallback):
            output = self.fully_masked.attend(self._kernel, mask, arrays, sources)
        else:
            queries = None if mask.queries is None else mask.queries(inputs)
            bias = None if self.cudnn_bias is None else self.cudnn_bias(inputs)
            masks = mask.evaluate(inputs)
            output = attend(self._kernel, arrays, masks, queries, self.fully_masked, bias=bias)
        if self.output_mask is not None:
            output = jnp.where(self.output_mask(inputs), output, 0)
        return layout.rearrange(output, layout.output_dims, self.dims[3]).astype(out_aval.dtype)

    @property
    def _kernel(self) -> Pass:
        return Pass(self.mask.band, self.scale, self.precision, self.softcap, self.repeated_keys)

    @property
    def _qkv_types(self) -> Any:
        shapes = map(self.layout.shape, self.layout.qkv_dims)
        return [jax.ShapeDtypeStruct(shape, self.dtype) for shape in shapes]


class AttentionMatch(NamedTuple):
    """Attention found in a jaxpr: its spec, its q, k and v variables, and its mask sources."""

    attention: FusedAttentionSpec
    qkv: Sequence[Atom]
    sources: Sequence[MaskView]

    def make_equation(self, last: JaxprEqn, sources: Sequence[Atom]) -> JaxprEqn:
        """Returns the replacement for the attention's ``last`` equation.

        ``sources`` has the variable for each entry of ``self.sources``.
        """
        operands, dims = [*self.qkv, *sources], tuple(x.dims for x in self.sources)
        with last.ctx.manager:
            template = _trace_replacement(
                self.attention, dims, is_optimizing(), *(x.aval for x in (*last.outvars, *operands))
            )
        context: dict[str, Any] = {"source_info": last.source_info, "ctx": last.ctx}
        return template.replace(invars=operands, outvars=last.outvars, **context)


@functools.lru_cache(maxsize=64)
def _trace_replacement(
    attention: FusedAttentionSpec,
    source_dims: Sequence[DimLabels],
    allows_kernel: bool,
    out_aval: Any,
    *operands: Any,
) -> JaxprEqn:
    """Traces the attention to a single ``jit`` equation.

    The cache makes identical layers share one body, which JAX then differentiates only once.
    ``allows_kernel`` is part of its key, because the trace reads that setting.
    """

    @jax.jit
    def fused_attention(*arrays: jax.Array) -> jax.Array:
        compute = functools.partial(attention.compute, out_aval, source_dims)
        return with_auto_axes(compute, out_aval)(*arrays)

    (equation,) = traced_equations(fused_attention, *operands)
    return equation
