"""Low-rank adapters: ``y = x @ W + scale · (x @ a) @ b``, where only ``a`` and ``b`` are trained.

Adapters can be added to the projections of the decoder, which are stacked by layer, and to
Flax's linear layers in any model. The paths of all other parameters do not change, so sharding
rules, checkpoints and ``save_pretrained`` still work.

Reference: Hu et al., "LoRA: Low-Rank Adaptation of Large Language Models", 2021.
"""

import functools
import math
from collections.abc import Iterator, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from flax import nnx
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

from jdml._checks import abridged
from jdml.models.adapters.layers import (
    Adapted,
    KernelDims,
    LoRA,
    adapted_class,
    dims_of,
    merged_kernel,
    modules_of,
    plain_class,
)
from jdml.models.adapters.targets import ALL_BUT_HEAD, targeted_layers
from jdml.models.adapters.tokens import attach_rows, check_token_ids, merge_rows
from jdml.models.transformer.decoder import Transformer
from jdml.models.transformer.layers import Dense, param
from jdml.models.transformer.quantised import Quantised
from jdml.models.transformer.shapes import worker_dim_error
from jdml.runtime.warn import warn_once_per_job
from jdml.runtime.warning_categories import WeightsWarning
from jdml.sharding.multihost.arrays import put_local_shards

TRAINED = "/lora/"
"""Part of the path of every adapter parameter: ``Trainer(..., frozen=all_but(TRAINED))``."""


def add_lora[Model: nnx.Module](
    model: Model,
    rank: int = 8,
    *,
    alpha: float | None = None,
    targets: str = ALL_BUT_HEAD,
    key: jax.Array | int = 0,
    dropout: float = 0.0,
    tokens: Sequence[int] = (),
) -> Model:
    """Adds an adapter to each linear layer whose path matches ``targets``.

    The outputs of the model do not change at first, because ``b`` starts at 0. The new model shares
    its parameters with the given one. Adapters are sharded like the kernels that they adapt. Routed
    experts get no adapters.

    - Stacked layers get one adapter each. So does each index of a dim that an ``nnx.Einsum`` has in
      its input, its kernel and its result.
    - One layer in several places gets one adapter, under the first of its paths in sorted order.
    - Two layers with one kernel get one each; ``merge_lora`` unties the kernels, and warns.
    - A subclass with its own ``__call__`` sees the merged kernel, in the kernel's dtype. The step
      then computes that kernel's whole gradient.

    Examples:
      >>> from flax import nnx
      >>> from jdml.models import add_lora
      >>> model = add_lora(nnx.Sequential(nnx.Linear(64, 32, rngs=nnx.Rngs(0))), rank=4)
      >>> for path, x in nnx.to_flat_state(nnx.state(model)):
      ...     print("/".join(map(str, path)), x.shape)
      layers/0/bias (32,)
      layers/0/kernel (64, 32)
      layers/0/lora/a (64, 4)
      layers/0/lora/b (4, 32)

      ``Trainer(..., frozen=all_but("lora"))`` then trains only the adapters.

    Args:
      model: a ``Transformer``, or any NNX module with ``nnx.Linear``, ``nnx.LinearGeneral`` (as
        in ``nnx.MultiHeadAttention``) or ``nnx.Einsum`` layers, or subclasses of them.
      rank: r, the size of the dim between ``a`` and ``b``.
      alpha: the output of an adapter is multiplied by ``alpha / rank``; None is ``2 * rank``.
      targets: a regular expression that is searched for in a layer's path, such as
        ``"attention/(query|value)"``, or names as in PEFT, such as ``"q_proj,v_proj"``; by default
        all layers except those whose path begins with ``head``.
      key: typed key or seed, for ``a``.
      dropout: rate of dropout on the inputs of the adapters in a decoder's layers, if the decoder
        is called with a key.
      tokens: ids whose rows in a decoder's embedding and head are trained too, such as those of
        added tokens. A head with an adapter gets no such rows.

    Raises:
      ValueError: the rank is below 1, no linear layer matches, or the model already has adapters.

    Warns:
      NoEffectWarning: ``targets`` matches weights that get no adapter, such as a convolution's.
    """
    if isinstance(rank, bool) or not isinstance(rank, int) or rank < 1:
        raise ValueError(f"add_lora: rank must be a positive integer, got {rank!r}")
    scale = 2.0 if alpha is None else alpha / rank
    model = without_adapters(model, "add_lora")
    layers = list(targeted_layers(model, targets).values())
    key = jax.random.key(key) if isinstance(key, int) else key
    shapes = [factor_shapes(layer, rank) for layer in layers]

    def make(key: jax.Array) -> list[tuple[jax.Array, jax.Array]]:
        a_shapes, b_shapes = zip(*shapes, strict=True)
        stacked_ndims = [len(dims_of(layer).stacked) for layer in layers]
        # `a` has the shape [*stacked, *inputs, rank], and is uniform within ±1 / sqrt(fan-in).
        bounds = [
            1 / math.sqrt(math.prod(a[n:-1])) for a, n in zip(a_shapes, stacked_ndims, strict=True)
        ]
        drawn = _uniform(jax.random.split(key, len(layers)), a_shapes, bounds)
        return [
            (a, jnp.zeros(shape, jnp.float32)) for a, shape in zip(drawn, b_shapes, strict=True)
        ]

    if any(isinstance(_stored(layer.kernel).get_value(), jax.core.Tracer) for layer in layers):
        arrays = make(key)
    else:
        arrays = jax.jit(make, out_shardings=[_shardings(layer) for layer in layers])(key)
    for layer, (a, b) in zip(layers, arrays, strict=True):
        _attach(layer, a, b, scale)
    if tokens:
        if not isinstance(model, Transformer):
            raise ValueError("add_lora: tokens is for a Transformer; leave it out")
        check_token_ids(tokens, model.config.vocab_size)
        attach_rows(model.embed, tokens)
        if type(model.head) is Dense:
            attach_rows(model.head, tokens)
    return with_dropout(model, dropout)


def _uniform(
    keys: jax.Array, shapes: Sequence[tuple[int, ...]], bounds: list[float]
) -> list[jax.Array]:
    """Draws one array per key, with the given shape and uniform in ``[-bound, bound)``.

    Each random operation takes seconds to compile for a CPU, so arrays of similar sizes share one
    vmapped draw and are truncated. The values are the same, because a shorter draw is a prefix of a
    longer one.
    """
    sizes = [math.prod(shape) for shape in shapes]
    arrays = {}
    # The sizes within a group differ by less than a factor of 8.
    groups = [size.bit_length() // 3 for size in sizes]
    for group in set(groups):
        members = [n for n, x in enumerate(groups) if x == group]
        longest = max(sizes[n] for n in members)
        draw = functools.partial(jax.random.uniform, shape=(longest,), dtype=jnp.float32)
        limits = jnp.array([bounds[n] for n in members], jnp.float32)
        rows = jax.vmap(draw)(keys[jnp.array(members)], minval=-limits, maxval=limits)
        # Without the barrier, XLA would fuse a copy of the draw with each slice.
        for n, row in zip(members, jax.lax.optimization_barrier(rows), strict=True):
            arrays[n] = row[: sizes[n]].reshape(shapes[n])
    return [arrays[n] for n in range(len(shapes))]


def with_dropout[Model: nnx.Module](model: Model, rate: float) -> Model:
    """Sets the dropout rate of a decoder's adapters, in place; a rate of 0 changes nothing."""
    if not 0 <= rate < 1:
        raise ValueError(f"the dropout of adapters must lie in [0, 1), got {rate!r}")
    for path, module in modules_of(model) if rate else ():
        if isinstance(module, LoRA):
            if not (isinstance(model, Transformer) and not path.startswith("head")):
                raise ValueError(
                    f"dropout={rate} is for adapters in the layers of a Transformer, but there is "
                    f"{path}; leave out the dropout, or this target"
                )
            module.rate = rate
    return model


def merge_lora[Model: nnx.Module](model: Model) -> Model:
    """Merges the adapters into the kernels, ``W + scale · a @ b``, and removes them.

    The given model is not changed, so both need memory. ``save_pretrained(...,
    merge_adapters=True)`` needs no second copy. Kernels keep their dtype, except that quantized
    ones become bfloat16, because quantizing them again would round most of the change away.

    Raises:
      ValueError: the adapters have a dim for the workers, which the kernels do not have.

    Warns:
      WeightsWarning: an adapted layer shares its kernel with another layer, and now gets its own.
    """
    return merge_in_dtype(model, None)


def merge_in_dtype[Model: nnx.Module](model: Model, dtype: Any) -> Model:
    """Like :func:`merge_lora`, but the merged kernels get ``dtype`` if that is wider."""
    check_factors(model, "merge_lora")
    model = nnx.merge(*nnx.split(model, graph=True), copy=True)
    _warn_of_tied_kernels(model)
    for _, layer in list(adapted_layers(model)):
        kernel, lora = layer.kernel, layer.lora
        factors = lora.a[...], lora.b[...], lora.scale, dims_of(layer)
        if isinstance(kernel, Quantised):
            layer.kernel = param(_merged_quantised(kernel, *factors), _names(kernel))
        else:
            merged = merged_kernel(kernel[...], *factors, dtype)
            layer.kernel = kernel.replace(placed(merged, mesh_sharding(kernel)))
        del layer.lora
        _set_class(layer, plain_class(layer))
    for _, module in list(modules_of(model)):
        merge_rows(module)
    return model


def _warn_of_tied_kernels(model: nnx.Module) -> None:
    shared = nnx.find_duplicates(model, only=nnx.Variable)
    tied = {"/".join(map(str, path)) for paths in shared for path in paths}
    if untied := [path for path, _ in adapted_layers(model) if f"{path}/kernel" in tied]:
        warn_once_per_job(
            f"merge_lora: the kernels of {abridged(untied, 5)} are no longer tied, because an "
            "adapter changes only its own layer; load the merged weights into an untied model",
            WeightsWarning,
        )


def check_factors(model: nnx.Module, caller: str) -> None:
    """Raises ``ValueError`` if the adapters have an extra dim with one copy per worker."""
    for path, layer in adapted_layers(model):
        if layer.lora.a.ndim > (ndim := len(factor_shapes(layer, 1)[0])):
            raise worker_dim_error(caller, f"{path}/lora/a", layer.lora.a.shape, ndim)


def adapted_layers(model: nnx.Module) -> Iterator[tuple[str, Any]]:
    """The layers that have an adapter, with their paths."""
    return ((path, layer) for path, layer in modules_of(model) if isinstance(layer, Adapted))


def without_adapters[Model: nnx.Module](model: Model, caller: str) -> Model:
    """A copy of a model that shares its arrays; raises ``ValueError`` if it has adapters."""
    if not any(modules_of(model)):
        raise ValueError(f"{caller}: expected an NNX module, got a {type(model).__name__}")
    if any(adapted_layers(model)):
        raise ValueError(
            f"{caller}: the model already has adapters; merge them into its weights with "
            "merge_lora first"
        )
    return nnx.merge(*nnx.split(model, graph=True), copy=True)


def attach_values(layer: Any, a: np.ndarray, b: np.ndarray, scale: float) -> None:
    """Adds an adapter from the host to a layer, in place.

    Args:
      layer: a linear layer, whose hidden units may be padded.
      a: [*stacked, in, rank].
      b: [*stacked, rank, out].
      scale: see ``LoRA``.
    """
    stacked = len(dims_of(layer).stacked)
    a_shape, b_shape = factor_shapes(layer, a.shape[-1])
    no_padding = [(0, 0)] * stacked
    a = np.pad(a, [*no_padding, (0, math.prod(a_shape[stacked:-1]) - a.shape[-2]), (0, 0)]).reshape(
        a_shape
    )
    b = np.pad(
        b, [*no_padding, (0, 0), (0, math.prod(b_shape[stacked + 1 :]) - b.shape[-1])]
    ).reshape(b_shape)
    attach_factors(layer, a, b, scale)


def attach_factors(layer: Any, a: np.ndarray, b: np.ndarray, scale: float) -> None:
    """Adds an adapter in place, from host arrays with the shapes of :func:`factor_shapes`."""
    a_sharding, b_sharding = _shardings(layer)
    _attach(layer, placed(a, a_sharding), placed(b, b_sharding), scale)


def _attach(layer: Any, a: jax.Array, b: jax.Array, scale: float) -> None:
    """Adds an adapter to a layer, in place."""
    _set_class(layer, adapted_class(layer.__class__))
    # nnx.scan with a partition name expects that name in every parameter that has names.
    if _stored(layer.kernel).get_metadata().get("out_sharding") is None:
        layer.lora = LoRA(nnx.Param(a), nnx.Param(b), scale)
    else:
        a_names, b_names = dims_of(layer).of_factors(_names(layer.kernel))
        layer.lora = LoRA(param(a, a_names), param(b, b_names), scale)


def _set_class(layer: Any, new: type) -> None:
    """Changes a layer's class, bypassing NNX's ``__setattr__``.

    NNX would record the assignment, so a merged model's graph would differ from the original's.
    """
    object.__setattr__(layer, "__class__", new)


def factor_shapes(layer: Any, rank: int) -> tuple[tuple[int, ...], tuple[int, ...]]:
    """The shapes of ``a`` and ``b`` for a layer."""
    return dims_of(layer).of_factors(layer.kernel.shape, rank)


def mesh_sharding(variable: nnx.Variable) -> NamedSharding | None:
    """Returns the ``NamedSharding`` of a variable's array; None if it is not on a mesh."""
    sharding = getattr(variable.get_value(), "sharding", None)
    return sharding if isinstance(sharding, NamedSharding) else None


def placed(x: np.ndarray | jax.Array, sharding: NamedSharding | None) -> jax.Array:
    """The array with this sharding, if there is one."""
    return jnp.asarray(x) if sharding is None else put_local_shards(x, sharding)


def _stored(kernel: nnx.Param | Quantised) -> nnx.Variable:
    """Returns the variable that holds the kernel's logical axis names and sharding."""
    return kernel.codes if isinstance(kernel, Quantised) else kernel


def _names(kernel: nnx.Param | Quantised) -> tuple[Any, ...]:
    """Returns the logical axis name, or None, for each dim of the kernel."""
    given = _stored(kernel).get_metadata().get("out_sharding")
    given = given.spec if isinstance(given, NamedSharding) else given
    names = () if given is None else tuple(given)
    return (None,) * (kernel.ndim - len(names)) + names


def _shardings(layer: Any) -> tuple[NamedSharding | None, ...]:
    """Shardings of ``a`` and ``b`` that match the kernel's; None if the kernel has no mesh."""
    sharding = mesh_sharding(_stored(layer.kernel))
    if sharding is None:
        return None, None
    spec = (*sharding.spec, *(None,) * (layer.kernel.ndim - len(sharding.spec)))
    return tuple(NamedSharding(sharding.mesh, P(*own)) for own in dims_of(layer).of_factors(spec))


def _merged_quantised(
    kernel: Quantised, a: jax.Array, b: jax.Array, scale: float, dims: KernelDims
) -> jax.Array:
    """``merged_kernel`` in bfloat16; only one of the stacked layers is in float32 at a time."""
    assert dims.stacked == (0,)
    layer_dims = KernelDims(
        (), *(tuple(dim - 1 for dim in group) for group in (dims.inputs, dims.outputs))
    )

    def of_layer(x: Any) -> jax.Array:
        # x is one layer's (codes, scales, a, b).
        return merged_kernel(kernel.decode(*x[:2]), x[2], x[3], scale, layer_dims).astype(
            jnp.bfloat16
        )

    sharding = getattr(kernel.codes.get_value(), "sharding", None)
    merge = jax.jit(functools.partial(jax.lax.map, of_layer), out_shardings=sharding)
    return merge((kernel.codes[...], kernel.scales[...], a, b))
