"""Linear layers with a LoRA adapter.

An adapter is attached by changing the layer's class in place to an ``Adapted`` subclass. The parent
module and the paths of the existing parameters therefore stay the same.
"""

import functools
import math
import string
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from flax import nnx

from jdml.models.transformer.layers import Dense, DropsInputs, dropout


class KernelDims(NamedTuple):
    """A kernel's dims by role; each index along the ``stacked`` dims gets a separate adapter."""

    stacked: tuple[int, ...]
    inputs: tuple[int, ...]
    outputs: tuple[int, ...]

    def of_factors(self, entries: Sequence[Any], rank: Any = None) -> tuple[Any, Any]:
        """Converts per-dim values of the kernel to those of the LoRA factors ``a`` and ``b``.

        Args:
          entries: a value for each dim of the kernel, such as its size, mesh axis or subscript.
          rank: the corresponding value for the rank dim.
        """
        stacked, inputs, outputs = ([entries[dim] for dim in dims] for dims in self)
        return (*stacked, *inputs, rank), (*stacked, rank, *outputs)


def dims_of(layer: Any) -> KernelDims:
    """Classifies the dims of a layer's kernel as stacked, input or output dims.

    Extra leading dims come from ``nnx.vmap`` or ``nnx.scan``, and count as stacked.
    """
    if isinstance(layer, nnx.Einsum):
        # A kernel subscript is an input dim if it is contracted, a stacked dim if both the input
        # and the result have it, and an output dim otherwise.
        given, kernel, result = _subscripts(layer)
        roles = [
            "inputs" if x not in result else "stacked" if x in given else "outputs" for x in kernel
        ]
    elif isinstance(layer, nnx.LinearGeneral):
        roles = ["inputs"] * len(layer.in_features) + ["outputs"] * len(layer.out_features)
    elif isinstance(layer, Dense):
        roles = ["inputs"] * layer.num_inputs + ["outputs"] * layer.num_outputs
    else:
        roles = ["inputs", "outputs"]
    roles = ["stacked"] * (layer.kernel.ndim - len(roles)) + roles
    return KernelDims(
        *(tuple(dim for dim, x in enumerate(roles) if x == role) for role in KernelDims._fields)
    )


def _subscripts(layer: nnx.Einsum) -> list[str]:
    """Returns the einsum subscripts of the input, the kernel and the result."""
    return layer.einsum_str.replace("->", ",").split(",")


@jax.jit(static_argnums=(3, 4, 5))
def merged_kernel(
    kernel: jax.Array, a: jax.Array, b: jax.Array, scale: float, dims: KernelDims, dtype: Any = None
) -> jax.Array:
    """Returns ``kernel + scale · a @ b``, rounded once to its dtype or a wider ``dtype``."""
    stacked, rank = [kernel.shape[dim] for dim in dims.stacked], a.shape[-1]
    product = jnp.matmul(
        a.reshape(*stacked, -1, rank), b.reshape(*stacked, rank, -1), precision="highest"
    )
    order = [*dims.stacked, *dims.inputs, *dims.outputs]
    product = product.reshape([kernel.shape[dim] for dim in order]).transpose(np.argsort(order))
    if dtype is not None and jnp.dtype(dtype).itemsize > kernel.dtype.itemsize:
        kernel, product = kernel.astype(dtype), product.astype(dtype)
    return (kernel + scale * product).astype(kernel.dtype)


class LoRA(DropsInputs):
    """A low-rank adapter, which computes ``scale · (x @ a) @ b``.

    Args:
      a: [*stacked, *inputs, rank].
      b: [*stacked, rank, *outputs].
      scale: ``lora_alpha / r`` in PEFT.
    """

    def __init__(self, a: nnx.Param, b: nnx.Param, scale: float):
        self.a, self.b, self.scale = a, b, scale

    def __call__(self, x: jax.Array) -> jax.Array:
        """``x`` [..., in] → [..., out], with all input dims and all output dims flattened."""
        a, b = self.a[...].astype(x.dtype), self.b[...].astype(x.dtype)
        rank = a.shape[-1]
        x = dropout(x, self.rate, self.key)
        return (x @ a.reshape(-1, rank) * self.scale) @ b.reshape(rank, -1)


class Adapted(nnx.Module):
    """A mixin for a layer with an adapter, ``lora``; the original class is the last base class."""

    lora: LoRA

    def _with_change(self, kernel: jax.Array) -> jax.Array:
        lora = self.lora
        return merged_kernel(kernel, lora.a[...], lora.b[...], lora.scale, dims_of(self))


class AdaptedDense(Adapted, Dense):
    """A ``Dense`` projection of jdml's decoder with an adapter."""

    def weights(self) -> jax.Array:
        """The kernel with the adapter's change, ``W + scale · a @ b``."""
        # bfloat16 would round small changes away.
        return self._with_change(super().weights().astype(jnp.float32))

    def __call__(self, x: jax.Array) -> jax.Array:
        """See ``Dense``."""
        y = super().__call__(x)
        lead = x.shape[: x.ndim - self.num_inputs]
        x = x.reshape(*((-1,) if self.flatten else lead), math.prod(x.shape[len(lead) :]))
        return y + self.lora(x).reshape(y.shape)


class AdaptedLinear(Adapted, nnx.Linear):
    """An ``nnx.Linear`` with an adapter."""

    def __call__(self, inputs: jax.Array, *args: Any, **kwargs: Any) -> jax.Array:
        """See ``nnx.Linear``."""
        y = super().__call__(inputs, *args, **kwargs)
        return y + self.lora(inputs.astype(y.dtype))


class AdaptedLinearGeneral(Adapted, nnx.LinearGeneral):
    """An ``nnx.LinearGeneral``, as in ``nnx.MultiHeadAttention``, with an adapter."""

    def __call__(self, inputs: jax.Array, *args: Any, **kwargs: Any) -> jax.Array:
        """See ``nnx.LinearGeneral``."""
        y = super().__call__(inputs, *args, **kwargs)
        x, a, b = (z.astype(y.dtype) for z in (inputs, self.lora.a[...], self.lora.b[...]))
        batch, contracted, _ = dims_of(self)
        axes = sorted(axis % x.ndim for axis in self.axis)  # Flax sorts them too
        dot = functools.partial(jax.lax.dot_general, precision=self.precision)
        low = dot(x, a, ((axes, contracted), (batch, batch))) * self.lora.scale
        return y + dot(low, b, (([low.ndim - 1], [len(batch)]), (batch, batch)))


class AdaptedEinsum(Adapted, nnx.Einsum):
    """An ``nnx.Einsum`` with an adapter."""

    def __call__(
        self, inputs: jax.Array, einsum_str: str | None = None, *args: Any, **kwargs: Any
    ) -> jax.Array:
        """See ``nnx.Einsum``."""
        call = functools.partial(super().__call__, inputs, einsum_str, *args, **kwargs)
        if einsum_str is not None:  # it may contract other dims than the layer's own
            return _call_merged(self, call)
        y = call()
        x, a, b = (z.astype(y.dtype) for z in (inputs, self.lora.a[...], self.lora.b[...]))
        given, kernel, result = _subscripts(self)
        rank = next(letter for letter in string.ascii_letters if letter not in self.einsum_str)
        of_a, of_b = map("".join, dims_of(self).of_factors(kernel, rank))
        equation = f"{given},{of_a},{of_b}->{result}"
        return y + jnp.einsum(equation, x, a * self.lora.scale, b, precision=self.precision)


class _AdaptedOwnCall(Adapted):
    """A mixin for layers with a custom ``__call__``, which runs with the merged kernel.

    Adding the adapter's output would be wrong, because the call need not be linear in the kernel.
    """

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return _call_merged(self, lambda: plain_class(self).__call__(self, *args, **kwargs))


def _call_merged(layer: Any, call: Callable[[], Any]) -> Any:
    """Calls a function while the layer has its merged kernel."""
    kernel = layer.kernel
    # NNX rejects an assignment to a layer that a transformation has closed over.
    vars(layer)["kernel"] = kernel.replace(layer._with_change(kernel[...]))
    try:
        return call()
    finally:
        vars(layer)["kernel"] = kernel


_ADAPTED: dict[type, type] = {
    Dense: AdaptedDense,
    nnx.Linear: AdaptedLinear,
    nnx.LinearGeneral: AdaptedLinearGeneral,
    nnx.Einsum: AdaptedEinsum,
}


@functools.cache
def adapted_class(plain: type) -> type:
    """The class that a layer has with an adapter."""
    base = next(x for x in plain.__mro__ if x in _ADAPTED)
    if plain is base:
        return _ADAPTED[base]
    adapted = _ADAPTED[base] if plain.__call__ is base.__call__ else _AdaptedOwnCall
    is_pytree = jax.tree_util.is_tree_node(plain)  # NNX's classes do not inherit this
    name = f"Adapted{plain.__name__}"
    return type(name, (adapted, plain), {"__module__": __name__}, pytree=is_pytree)


def plain_class(layer: Adapted) -> Any:
    """The class that a layer had before it got its adapter."""
    return type(layer).__bases__[-1]


def can_adapt(layer: Any) -> bool:
    """Whether a module is a linear layer whose kernel's dims are known."""
    if type(layer) is Dense:
        return True
    # Flax's LoRALinear already has an attribute named ``lora``.
    if hasattr(layer, "lora") or not isinstance(getattr(layer, "kernel", None), nnx.Variable):
        return False
    # The shape checks reject layers that are stacked along any but the leading dims.
    if isinstance(layer, nnx.Linear):
        return layer.kernel.ndim == 2 or _ends_in(layer, layer.in_features, layer.out_features)
    if isinstance(layer, nnx.LinearGeneral):
        return _ends_in(layer, *layer.in_features, *layer.out_features)
    if isinstance(layer, nnx.Einsum) and _subscripts(layer)[1].isalpha():
        dims = dims_of(layer)
        return bool(dims.inputs and dims.outputs) and _ends_in(layer, *layer.kernel_shape)
    return False


def _ends_in(layer: Any, *shape: int) -> bool:
    return layer.kernel.shape[-len(shape) :] == shape


def modules_of(model: nnx.Module) -> Iterator[tuple[str, Any]]:
    """Yields ``(path, module)`` for all modules; a shared one only once, under its first path."""
    for path, node in nnx.iter_graph(model, graph=True):
        if isinstance(node, nnx.Module):
            yield "/".join(map(str, path)), node
