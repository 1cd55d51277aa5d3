"""Checks that the layout used in training has not invalidated a decoder's parameter shapes.

Sharding may pad dims, which can change what the model computes. Methods with per-worker parameters
add a leading worker dim, which must be averaged away before the model is saved.
"""

from collections.abc import Iterator
from typing import Any

from flax import nnx


def check_padding(model: Any, caller: str, allowed: tuple[str, ...] = ()) -> None:
    """Checks that ``on_indivisible="pad"`` has not changed what a decoder computes.

    Zeros in the hidden units of an MLP have no effect and get no gradient. In any other dim they
    enter the means of norms or a softmax, or change which key head belongs to a query head.

    Args:
      model: a ``Transformer``; its parameters may be abstract.
      caller: the function, for the error message.
      allowed: logical names of further dims that may be padded.

    Raises:
      ValueError: another dim is padded; names the parameter and the dim.
    """
    unpadded = model.unpadded_shapes()
    for path, names, shape in named_parameters(model):
        # Quantized codes are no larger than their kernel, and adapters are padded like the kernel.
        wanted = unpadded.get(path.removesuffix("/codes"), ())
        for name, size, original in zip(names[::-1], shape[::-1], wanted[::-1], strict=False):
            if name not in ("mlp", None, *allowed) and size > original:
                raise ValueError(
                    f"{caller}: on_indivisible='pad' pads the dim {name!r} of {path} from "
                    f"{original} to {size}, which changes what the model computes; only 'mlp' "
                    "can be padded. Use on_indivisible='replicate', or mesh axes whose sizes "
                    f"divide {original}"
                )


def check_no_worker_dim(model: nnx.Module, caller: str) -> None:
    """Raises ``ValueError`` if a parameter has more dims than names."""
    for path, names, shape in named_parameters(model):
        if len(shape) > len(names):
            raise worker_dim_error(caller, path, shape, len(names))


def worker_dim_error(caller: str, path: str, shape: tuple[int, ...], ndim: int) -> ValueError:
    """The error for a parameter that should have ``ndim`` dims."""
    return ValueError(
        f"{caller}: {path} has shape {shape}; expected {shape[-ndim:]}. If its first dim is the "
        "worker dim, average them first: params, _ = step.consensus(state). The layout of a "
        "pipeline is undone by pipe.restore(params)"
    )


def named_parameters(model: nnx.Module) -> Iterator[tuple[str, tuple[Any, ...], tuple[int, ...]]]:
    """Path, logical names and shape of each parameter that has names."""
    for path, variable in nnx.to_flat_state(nnx.state(model)):
        names = variable.get_metadata().get("out_sharding")
        if isinstance(names, tuple) and variable.get_value() is not None:
            yield "/".join(map(str, path)), names, variable.get_value().shape
