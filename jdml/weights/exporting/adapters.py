"""Merges LoRA adapters into their kernels, for a source whose readers would ignore adapters.

The adapters are those of ``add_lora``, and Flax's ``nnx.LoRALinear`` and ``nnx.LoRA``.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np
from flax import nnx

from jdml._typing import PyTree
from jdml.models.adapters.layers import KernelDims, merged_kernel
from jdml.models.adapters.lora import merge_in_dtype, placed
from jdml.sharding.paths import holds_modules
from jdml.step.capture.model_structure import ModelStructure
from jdml.weights.exporting.options import ExportOptions
from jdml.weights.loading.matching import TensorMatch
from jdml.weights.loading.source import WeightSource
from jdml.weights.model_structure import split_model
from jdml.weights.names import NamedLeaf, name_leaves
from jdml.weights.translation import selects


class FlaxAdapter(NamedTuple):
    """The names of the arrays of a layer that computes ``x @ kernel + x @ a @ b``."""

    kernel: str
    a: str
    b: str


def merge_adapters(
    form: ModelStructure,
    weights: tuple[PyTree, PyTree],
    leaves: Sequence[NamedLeaf],
    arrays: Mapping[str, jax.Array],
    source: WeightSource,
    match: TensorMatch,
    options: ExportOptions,
) -> Mapping[str, jax.Array]:
    """Returns the model's arrays, after merging the adapters that the source lacks."""
    model = form.merge(*weights)
    dtype = np.dtype(options.dtype or np.float32)  # a bfloat16 sum loses small adapters
    if form.adapters and not source.adapters:
        arrays = _merge_own_adapters(model, arrays, dtype)
    matches = {leaf.name: tensors for leaf, tensors in zip(leaves, match.matches, strict=True)}
    new = {name for name, tensors in matches.items() if name in arrays and not tensors}
    adapters = [x for x in _find_flax_adapters(model, leaves) if {x.a, x.b} <= new]
    factors = {name for adapter in adapters for name in (adapter.a, adapter.b)}
    for kernel, a, b in adapters:
        if selects(options.drop, [a, b]) and not selects(options.drop, [kernel, *matches[kernel]]):
            raise ValueError(
                f"export: drop= selects the adapter {a}, so {kernel} would lack what it has "
                "learned. Remove it from drop=; it is then merged."
            )
    # Factors for which new_names is meant have readers that apply them.
    if options.find_unused_new_name(new - factors) is not None:
        adapters = [x for x in adapters if not options.gives_new_name(x.a)]
    return _merge_flax_adapters(arrays, adapters, dtype)


def _merge_own_adapters(
    model: Any, arrays: Mapping[str, jax.Array], dtype: np.dtype
) -> dict[str, jax.Array]:
    form, params, state = split_model(merge_in_dtype(model, dtype))
    leaves = name_leaves("export", params, state, form.shared)
    pairs = zip(leaves, jax.tree.leaves((params, state)), strict=True)
    merged = {leaf.name: array for leaf, array in pairs if not leaf.is_random}
    if untied := sorted(merged.keys() - arrays.keys()):
        raise ValueError(
            f"export: merging the adapters unties {untied[0]}. Pass merge_lora(model) to "
            "jdml.export."
        )
    return merged


def _find_flax_adapters(model: Any, leaves: Sequence[NamedLeaf]) -> Iterator[FlaxAdapter]:
    """Yields the adapters of Flax whose merging preserves what the model computes."""
    if not holds_modules(model):
        return
    by_name = {name: leaf for leaf in leaves for name in leaf.names}
    for path, layer in nnx.iter_graph(model, graph=True):
        if _calls_like(layer, nnx.LoRALinear) and _calls_like(layer.lora, nnx.LoRA):
            adapter_path = (*path, "lora")
        elif _calls_like(layer, nnx.LoRA):
            adapter_path = path
        else:
            continue
        if (kernel_path := _find_kernel(layer)) is None:
            continue
        paths = ((*path, *kernel_path), (*adapter_path, "lora_a"), (*adapter_path, "lora_b"))
        kernel, a, b = (by_name["/".join(map(str, x))] for x in paths)
        # With more names than its adapter, the kernel is also used without it.
        if len(kernel.names) == len(a.names) == len(b.names):
            yield FlaxAdapter(kernel.name, a.name, b.name)


def _merge_flax_adapters(
    arrays: Mapping[str, jax.Array], adapters: Collection[FlaxAdapter], dtype: np.dtype
) -> dict[str, jax.Array]:
    """Returns the arrays without the adapters' factors, whose products the kernels have gained."""
    merged = dict(arrays)
    for adapter in adapters:
        kernel = merged[adapter.kernel]
        *stacked, inputs, outputs = range(kernel.ndim)
        dims = KernelDims(tuple(stacked), (inputs,), (outputs,))
        a, b = merged.pop(adapter.a), merged.pop(adapter.b)
        result = merged_kernel(kernel, a, b, 1.0, dims, dtype)
        sharding = getattr(kernel, "sharding", None)
        is_on_mesh = isinstance(sharding, jax.NamedSharding)
        merged[adapter.kernel] = placed(result, sharding if is_on_mesh else None)
    return merged


def _find_kernel(layer: Any) -> tuple[str, ...] | None:
    """Returns the path of the kernel of a linear layer or its wrapper; None for other layers."""
    if _calls_like(layer, nnx.Linear) or _calls_like(layer, nnx.LoRALinear):
        return ("kernel",)
    if _calls_like(layer, nnx.LoRA) and (inner := _find_kernel(layer.base_module)):
        return ("base_module", *inner)
    return None


def _calls_like(layer: Any, layer_class: type) -> bool:
    """Checks for the class, or a subclass without its own ``__call__``, which may add a scale."""
    return isinstance(layer, layer_class) and type(layer).__call__ is layer_class.__call__
