"""The equation that takes the place of attention which was found in a program."""

import dataclasses
import functools
from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn

from jdml._internals.equations import traced_equations
from jdml.models.attention.strips import attend_in_strips
from jdml.models.attention.whole import Pass, attend, with_auto_axes
from jdml.rewrite.attention.dim_labels import AttentionLayout, DimLabels
from jdml.rewrite.attention.mask_expressions import MaskExpression, MaskInputs
from jdml.rewrite.attention.mask_views import MaskView
from jdml.rewrite.attention.masks import StructuredMask
from jdml.rewrite.attention.unfused_fallback import UnfusedFallback
from jdml.tracing.walk import Atom


@dataclasses.dataclass(frozen=True)
class FusedAttentionSpec:
    """Attention as a function of the model's query, key and value, and of its mask's sources.

    Attributes:
      layout: The labels as the kernels take them.
      dims: The labels of the model's queries, keys, values and output.
      scale: The factor of the scores.
      visible: The mask.
      blind: What a query gets that sees no key: this multiple of the values' mean, or the result
        of the model's own operations.
      dtype: The dtype of the computation, which loses nothing of the model's.
      precision: That of its matmuls, if the model asks for more than the default.
      kept: False for the queries whose output is 0.
      bias: What is added to the scores, which are then computed in strips.
    """

    layout: AttentionLayout
    dims: tuple[DimLabels, DimLabels, DimLabels, DimLabels]
    scale: float
    mask: StructuredMask
    fully_masked: float | UnfusedFallback
    dtype: Any
    precision: str | None = None
    output_mask: MaskExpression | None = None
    bias: MaskExpression | None = None

    @property
    def length(self) -> int:
        """The number of queries or of keys, whichever is smaller."""
        return min(self.layout.shape(self.layout.score_dims[-2:]))

    def has_kernel(self, device: Any) -> bool:
        """Whether the device has a kernel for it."""
        shapes = map(self.layout.shape, self.layout.qkv_dims)
        arrays: Any = [jax.ShapeDtypeStruct(shape, self.dtype) for shape in shapes]
        return self._kernel.is_custom_call(device, arrays, self.mask.placeholders, None)

    def compute(
        self, result: Any, of_sources: Sequence[DimLabels], *operands: jax.Array
    ) -> jax.Array:
        """The model's output, which has the type ``result``."""
        layout, visible = self.layout, self.mask
        arrays: Any = map(layout.rearrange, operands, self.dims, layout.qkv_dims)
        arrays = tuple(x.astype(self.dtype) for x in arrays)
        pairs = zip(operands[3:], of_sources, strict=True)
        sources = [layout.rearrange(x, dims, layout.score_dims) for x, dims in pairs]
        inputs = MaskInputs.for_all_queries(sources, *arrays[:2])
        if isinstance(self.fully_masked, UnfusedFallback):
            output = self.fully_masked.attend(self._kernel, visible, arrays, sources)
        elif self.bias is not None:
            masks, bias = visible.evaluate(inputs), self.bias(inputs)
            output, _ = attend_in_strips(arrays, masks, visible.band, self.scale, bias=bias)
        else:
            queries = None if visible.queries is None else visible.queries(inputs)
            output = attend(
                self._kernel, arrays, visible.evaluate(inputs), queries, self.fully_masked
            )
        if self.output_mask is not None:
            output = jnp.where(self.output_mask(inputs), output, 0)
        return layout.rearrange(output, layout.qkv_dims[0], self.dims[3]).astype(result.dtype)

    @property
    def _kernel(self) -> Pass:
        return Pass(self.mask.band, self.scale, self.precision)


class AttentionMatch(NamedTuple):
    """Attention, the variables of its query, key and value, and the arrays that its mask reads."""

    attention: FusedAttentionSpec
    qkv: Sequence[Atom]
    sources: Sequence[MaskView]

    def make_equation(self, last: JaxprEqn, sources: Sequence[Atom]) -> JaxprEqn:
        """The equation that replaces the model's ``last`` one, given the sources' variables."""
        operands, dims = [*self.qkv, *sources], tuple(x.dims for x in self.sources)
        with last.ctx.manager:
            template = _trace_replacement(
                self.attention, dims, *(x.aval for x in (*last.outvars, *operands))
            )
        place: dict[str, Any] = {"source_info": last.source_info, "ctx": last.ctx}
        return template.replace(invars=operands, outvars=last.outvars, **place)


@functools.lru_cache(maxsize=64)
def _trace_replacement(
    attention: FusedAttentionSpec, of_sources: Sequence[DimLabels], result: Any, *operands: Any
) -> JaxprEqn:
    """One ``jit`` equation, whose body equal layers share, so that JAX differentiates it once."""

    @jax.jit
    def fused_attention(*arrays: jax.Array) -> jax.Array:
        compute = functools.partial(attention.compute, result, of_sources)
        return with_auto_axes(compute, result)(*arrays)

    (equation,) = traced_equations(fused_attention, *operands)
    return equation
