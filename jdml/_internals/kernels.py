"""The kernels of attention, whose backward passes JAX offers only through ``jax.grad``."""

import contextlib
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import jax


def cudnn_module() -> Any:
    """JAX's module of cuDNN's attention."""
    from jax._src.cudnn import fused_attention_stablehlo

    return fused_attention_stablehlo


def pullback_at(function: Callable[..., Any], x: Any, results: Sequence[jax.Array]) -> Any:
    """The pullback of a function that stores its results for it, with these in their place.

    The function's own forward pass is then unused, and the compiler removes it.
    """
    own, pull_back = jax.vjp(function, x)
    given = dict(zip(map(id, own), results, strict=True))
    pull_back = jax.tree.map(lambda stored: given.pop(id(stored), stored), pull_back)
    assert not given, "JAX no longer stores the results for the backward pass"
    return pull_back


@contextlib.contextmanager
def opaque_cudnn(has_capability: Callable[[str], bool]) -> Iterator[None]:
    """Gives cuDNN's calls a name that XLA does not know, and asks no device for its capability."""
    cudnn = cudnn_module()
    name_of, asks_device = cudnn.get_custom_call_name, cudnn.check_compute_capability

    def opaque_name(*args: bool, **kwargs: bool) -> str:
        return name_of(*args, **kwargs).replace("__cudnn$", "opaque_cudnn_")

    cudnn.get_custom_call_name, cudnn.check_compute_capability = opaque_name, has_capability
    try:
        yield
    finally:
        cudnn.get_custom_call_name, cudnn.check_compute_capability = name_of, asks_device


def splash_module() -> Any:
    """JAX's module of splash attention; the import takes a second and is only needed on TPUs."""
    from jax.experimental.pallas.ops.tpu.splash_attention import splash_attention_kernel

    return splash_attention_kernel


def splash_backward(kernel: Any, arrays: Sequence[jax.Array], ids: Any, *saved: jax.Array) -> Any:
    """The gradients of one sample's arrays, given output, log-sum-exp and the output's gradient."""
    output, log_sum, gradient = saved
    kept = (*arrays, ids, None, output, log_sum, kernel.dq_mask_info, kernel.dkv_mask_info)
    return splash_module()._splash_attention_bwd(**kernel.kwargs, res=kept, do=gradient)[3:6]
