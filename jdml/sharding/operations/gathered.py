"""FSDP with compressed collectives: runs a layer on weights that are all-gathered by a codec.

    rules = compress_fsdp(presets.fsdp(), int8())       # jdml.communicate
    x = call_gathered(lambda block, x: block(x), self.block, x)

A *codec* is a lossy compression scheme, such as int8 quantization. Under automatic sharding the
compiler reduces a weight's gradient across devices before any custom backward rule sees it, which
is too late to compress it. ``call_gathered`` therefore gives the gathered weight a leading dim with
one copy per device, and vmaps the function over these copies and the devices' examples. The
gradient of each copy is one device's unreduced gradient, which is encoded before the
reduce-scatter. The leading dim is sharded, so it costs no memory or communication. Code that
already runs on per-device shards needs no such dim, and uses ``shard_map_gathered``.

``jdml.compiler.gradient_passes.quantized_fsdp`` produces the same collectives without changes to
the model. But it rewrites a full training step, so it does not apply under a plain ``jax.jit``, or
inside the ``shard_map`` of a pipeline or of experts.

References: Wang et al., "ZeRO++", 2023; Markov et al., "Quantized Distributed Training of Large
Models with Convergence Guarantees", 2023.
"""

import dataclasses
import math
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import Jaxpr
from jax.sharding import Mesh
from jax.sharding import PartitionSpec as P

from jdml._typing import PyTree
from jdml.runtime.warn import warn_once_per_job
from jdml.runtime.warning_categories import NoEffectWarning
from jdml.sharding.constrain import (
    current_context,
    current_param_rules,
    manual_axes,
    remove_spec_axes,
    use_rules,
)
from jdml.sharding.operations.region import (
    MeshAxes,
    Names,
    ParamDimNames,
    get_activation_axes,
    logical_shard_map,
    unify_varying_axes,
)
from jdml.sharding.paths import leaves_with_paths
from jdml.sharding.rules import FsdpCodec
from jdml.sharding.trees.divisibility import entry_to_axes, fit_spec
from jdml.tracing.scopes import UNCHECKED_SCOPE
from jdml.tracing.walk import get_name_stack, walk_equations

GATHER_SCOPE = "jdml.fsdp_codec"
"""The ``jax.named_scope`` of compressed all-gathers, used to detect them in a traced step."""


def call_gathered(
    function: Callable[..., PyTree], weights: PyTree, *inputs: PyTree, names: PyTree = None
) -> PyTree:
    """Calls ``function(weights, *inputs)``, compressing FSDP's collectives with the rules' codec.

    If the rules come from :func:`jdml.communicate.compress_fsdp`, ``function`` gets the decoded
    weights, equal on all devices, and their gradients are reduce-scattered through the codec. The
    gradient ignores the rounding (straight-through). Vectors, such as biases and the scales of
    norms, stay exact. With other rules this is a plain call.

    Call it for one layer at a time, inside ``jax.checkpoint``: the backward pass then gathers the
    weights again, instead of keeping those of all layers.

    Args:
      function: Is called for the samples of each device separately, by ``jax.vmap``. A mean over
        the batch, or a dropout mask from a key that it closes over, therefore covers only one
        device; pass one key for each sample in ``inputs``. It must not update variables.
      weights: An NNX module, Linen variables or any pytree, sharded as parameters are.
      *inputs: Pytrees of arrays whose dim 0 is the batch.
      names: A ``PartitionSpec`` of logical names or mesh axes for each leaf of ``weights``. None
        derives them like :func:`specs`, with paths that start at ``weights``.

    Returns:
      The results of ``function``, arrays whose dim 0 is the batch.

    Raises:
      ValueError: with a codec: the devices do not divide dim 0 of an input, a result is a scalar,
        or the FSDP axis is not the last axis on a weight's dim.
    """
    codec = current_fsdp_codec()
    if codec is None:
        return function(weights, *inputs)
    mesh, _, hide, rules = current_context("call_gathered")
    assert mesh is not None
    # If several axes shard the batch, the vmap covers all axes up to and including the FSDP axis.
    batch = _batch_axes(codec)
    mapped_axes = batch[: batch.index(codec.axis) + 1]
    num_devices = math.prod(mesh.shape[axis] for axis in mapped_axes)

    named, treedef = leaves_with_paths(weights), jax.tree.structure(weights)
    if names is None:
        from jdml.sharding.specs import get_submodule_specs  # imports Flax, unlike the collectives

        specs = jax.tree.leaves(get_submodule_specs(weights, mesh, rules))
    else:
        policy = rules.on_indivisible
        specs = [
            fit_spec(path, x.shape, rules.spec(dim_names, mesh.axis_names), mesh, policy)
            for (path, x), dim_names in zip(named, jax.tree.leaves(names), strict=True)
        ]
    copies = [
        _gather_per_device(*leaf, spec, codec, mapped_axes)
        for leaf, spec in zip(named, specs, strict=True)
    ]

    def per_device(copies: list[jax.Array | None], inputs: PyTree) -> PyTree:
        leaves = [x if copy is None else copy for (_, x), copy in zip(named, copies, strict=True)]
        with use_rules(mesh, rules, hide=hide.union(mapped_axes)):
            return function(jax.tree.unflatten(treedef, leaves), *inputs)

    @jax.named_scope(UNCHECKED_SCOPE)  # No result depends on which examples share a device.
    def split_batch(x: jax.Array) -> jax.Array:
        if jnp.ndim(x) == 0 or len(x) % num_devices:
            raise ValueError(
                f"call_gathered: an input has shape {jnp.shape(x)}, but its dim 0 must be a batch "
                f"that the {num_devices} devices of {' × '.join(mapped_axes)} divide; let the "
                "function close over other arrays"
            )
        return x.reshape(num_devices, -1, *x.shape[1:])

    @jax.named_scope(UNCHECKED_SCOPE)
    def merge_batch(y: jax.Array) -> jax.Array:
        if y.ndim < 2:
            raise ValueError(
                "call_gathered: the function returned a scalar, which would be that of one "
                "device's samples; return a value for each sample, and take the mean afterwards"
            )
        return y.reshape(-1, *y.shape[2:])

    mapped = jax.vmap(per_device, spmd_axis_name=mapped_axes)
    return jax.tree.map(merge_batch, mapped(copies, jax.tree.map(split_batch, inputs)))


def shard_map_gathered(
    function: Callable[..., Any], inputs: list[Names], weights: list[Names], outputs: Names
) -> Callable[..., Any]:
    """Wraps ``function`` in ``logical_shard_map``, gathering its weights with the rules' codec.

    ``inputs``, ``weights`` and ``outputs`` are logical dim names. The returned function takes the
    input arrays followed by the weights.
    """
    codec = current_fsdp_codec()
    if codec is None:
        return logical_shard_map(function, inputs + weights, outputs)
    mesh, _, _, rules = current_context("shard_map_gathered")
    assert mesh is not None
    dims = [
        _find_fsdp_dim(str(dim_names), rules.spec(dim_names, mesh.axis_names), codec)
        for dim_names in weights
    ]

    def on_device(*arrays: jax.Array) -> Any:
        local_inputs, shards = arrays[: len(inputs)], arrays[len(inputs) :]
        gathered = (
            shard if dim is None else codec.gather(unify_varying_axes(shard, *local_inputs)[0], dim)
            for shard, dim in zip(shards, dims, strict=True)
        )
        return function(*local_inputs, *gathered)

    stored = [
        dim_names if dim is None else ParamDimNames(dim_names)
        for dim_names, dim in zip(weights, dims, strict=True)
    ]
    return logical_shard_map(on_device, inputs + stored, outputs)


def current_fsdp_codec() -> FsdpCodec | None:
    """Returns the current rules' codec if its axis is automatic and shards the batch; else None."""
    rules = current_param_rules()
    codec = None if rules is None else rules.fsdp_codec
    return codec if codec is not None and codec.axis in _batch_axes(codec) else None


def warn_of_unused_codec(caller: str, codec: FsdpCodec, mesh: Mesh, jaxpr: Jaxpr) -> None:
    """Warns if a traced step gathers no weight through the codec of its rules."""
    if mesh.shape.get(codec.axis, 1) == 1:
        warn_once_per_job(
            f"{caller}: the rules have a codec for FSDP, but the mesh has no axis {codec.axis!r} "
            "of several devices. Add one, or leave out compress_fsdp.",
            NoEffectWarning,
        )
    elif not any(GATHER_SCOPE in get_name_stack(equation) for equation in walk_equations(jaxpr)):
        warn_once_per_job(
            f"{caller}: the rules have a codec for FSDP, but the loss gathers no weight through "
            "it, so weights and gradients are sent uncompressed. Call each layer through "
            "jdml.sharding.call_gathered, or use jdml.rewrite.quantize_fsdp(loss_fn, codec).",
            NoEffectWarning,
        )


def _batch_axes(codec: FsdpCodec) -> tuple[str, ...]:
    rules = current_context("call_gathered").rules
    axes = get_activation_axes("batch" if rules.knows_any(("batch",)) else codec.axis)
    return tuple(axis for axis in axes if axis not in manual_axes())


def _gather_per_device(
    path: str, weight: jax.Array, spec: P, codec: FsdpCodec, mapped_axes: tuple[str, ...]
) -> jax.Array | None:
    """All-gathers a weight through the codec, with one copy per device along ``mapped_axes``.

    Returns an array of shape ``[devices, *weight.shape]``. Returns None for vectors, non-float
    arrays and weights that FSDP does not shard, which are left to the compiler.
    """
    if weight.ndim < 2 or not jnp.issubdtype(weight.dtype, jnp.floating):
        return None
    stored = P(*spec, *[None] * (weight.ndim - len(spec)))
    dim = _find_fsdp_dim(path, stored, codec)
    if dim is None:
        return None

    def on_device(shard: jax.Array) -> jax.Array:
        # Casting first makes the backward pass reduce over the other axes after the reduce-scatter,
        # when the gradient is smaller.
        shard = jax.lax.pcast(shard, mapped_axes[:-1], to="varying") if mapped_axes[:-1] else shard
        return codec.gather(shard, dim)[None]

    out_axes = MeshAxes((mapped_axes, *remove_spec_axes(stored, frozenset({codec.axis}))))
    return logical_shard_map(on_device, [MeshAxes(stored)], out_axes)(weight)


def _find_fsdp_dim(path: str, spec: P, codec: FsdpCodec) -> int | None:
    """Returns the index of the dim that the FSDP axis shards, or None."""
    dim = next((dim for dim, entry in enumerate(spec) if codec.axis in entry_to_axes(entry)), None)
    if dim is not None and entry_to_axes(spec[dim])[-1] != codec.axis:
        raise ValueError(
            f"compress_fsdp: dim {dim} of {path} is sharded over {spec[dim]}; the axis of FSDP, "
            f"{codec.axis!r}, must be the last of them"
        )
    return dim


@dataclasses.dataclass(frozen=True)
class QuantizationRequest:
    """The settings for sending a loss's weights and gradients in quantized form.

    Attributes:
      codec: The quantized collectives.
      weight_bytes, gradient_bytes: The bytes sent per element.
      is_optional: Whether jdml chose the codec automatically. If so, an unused codec causes no
        warning.
      report: A callback that receives the indices of the weights that a traced step gathers through
        the codec.
    """

    codec: FsdpCodec
    weight_bytes: float
    gradient_bytes: float
    is_optional: bool = False
    report: Callable[[set[int]], None] | None = dataclasses.field(default=None, compare=False)

    def warn_unused(self, reason: str) -> None:
        """Warns that a step sends nothing through the codec, unless the codec is optional."""
        if not self.is_optional:
            warn_once_per_job(f"The codec of FSDP is unused: {reason}", NoEffectWarning)
