"""The public functions, which replace the attention in a loss or report on it."""

import contextlib
import functools
from collections.abc import Callable
from typing import Any, NoReturn, cast

import jax
from jax.extend.core import ClosedJaxpr

from jdml._checks import check_int, refuse
from jdml._typing import PyTree
from jdml.partition.pipeline.staged_loss import StagedLoss
from jdml.rewrite.attention.fusion_pass import FusionCheck, fuse_jaxpr
from jdml.rewrite.attention.replacement import FusedAttentionSpec
from jdml.rewrite.attention.report import AttentionReport, FusionObstacle, require
from jdml.rewrite.calls import Function, with_rewritten_jaxpr
from jdml.sharding.layer_scan import is_scan_overridden, override_scan
from jdml.sharding.platforms import first_device


def fuse_attention(
    loss_fn: Function,
    *,
    min_length: int = 0,
    device: Any = None,
    on_report: Callable[[AttentionReport], Any] | None = None,
) -> Function:
    """Returns ``loss_fn`` with fused attention wherever that provably computes the same.

    It replaces ``softmax(scale · q kᵀ) v`` with any mask, constant or from the batch, whether Flax,
    JAX, cuDNN or the model's own einsums compute it, also inside ``jit``, ``scan``, ``cond`` and
    ``jax.checkpoint``. The replacement is that of
    :func:`jdml.models.attention.dot_product_attention`, which stores no scores. Loss and gradients
    change only by rounding, and the result has first derivatives in reverse mode. All other
    attention stays as it is; :func:`explain_attention` says why.

    No operand is rounded to fewer bits than the model gives it, so float32 gets no kernel on a GPU.
    Scores are assumed never to outweigh a mask's filler of -1e6, or of half the range of float16.
    With a weaker filler or an added mask, each step finds the queries that give weight to hidden
    keys, and computes them with the model's own operations.

    Args:
      loss_fn: Any function of arrays, pytrees and NNX modules. Floats outside its first argument
        count as data where they form an added mask, and get no gradient through it.
      min_length: Where the devices have no kernel, attention over fewer positions is left alone. A
        loop over tiles saves little memory there, and takes longer.
      device: One of these devices; by default one of the current mesh, or JAX's first.
      on_report: Is called with the report whenever the result is traced.

    Raises:
      ValueError: ``loss_fn`` is a pipeline, or scans over layers in a step with ``in_backward``.
        Apply ``fuse_attention`` to the function of a layer there.
    """
    if isinstance(loss_fn, StagedLoss):
        raise ValueError(
            "fuse_attention does not take a pipeline, which computes its own gradients. Pass "
            "fuse_attention(block) to pipeline instead, or apply it before pipeline_layers."
        )
    if not callable(loss_fn):
        refuse("fuse_attention", "loss_fn", loss_fn, "a function")
    check_int("fuse_attention", "min_length", min_length, least=0)

    def rewrite(jaxpr: ClosedJaxpr, is_weight: list[bool]) -> ClosedJaxpr:
        found = fuse_jaxpr(
            jaxpr, is_weight, _make_benefit_check(min_length, device or first_device())
        )
        if on_report is not None:
            on_report(AttentionReport.of(found.sites))
        return found.jaxpr

    @functools.wraps(loss_fn)
    def checked(*args: Any, **kwargs: Any) -> ClosedJaxpr:
        with (
            override_scan(_reject_in_backward) if is_scan_overridden() else contextlib.nullcontext()
        ):
            return loss_fn(*args, **kwargs)

    return cast(Function, with_rewritten_jaxpr(checked, rewrite))


def _reject_in_backward(*_: Any) -> NoReturn:
    raise ValueError(
        "fuse_attention of a whole loss does not work with in_backward, which takes over the scan "
        "of the layers. Pass fuse_attention(layer) to scan_layers instead."
    )


def explain_attention(
    loss_fn: Callable[..., Any], *args: PyTree, min_length: int = 0, device: Any = None
) -> AttentionReport:
    """What :func:`fuse_attention` replaces in ``loss_fn(*args)``, and which lines keep scores.

    It only traces, so shapes suffice. Each line that keeps its scores comes with their bytes, the
    reason, and the change that avoids them.

    >>> import jax, jax.numpy as jnp
    >>> from jdml.rewrite import explain_attention
    >>> x = jnp.ones((2, 64, 4, 8))
    >>> report = explain_attention(lambda x: jax.nn.dot_product_attention(x, x, x).sum(), x)
    >>> len(report.replaced), len(report.kept)
    (1, 0)
    """
    reports: list[AttentionReport] = []
    fused = fuse_attention(loss_fn, min_length=min_length, device=device, on_report=reports.append)
    jax.eval_shape(fused, *args)
    return reports[0]


def explain_traced_attention(
    jaxpr: ClosedJaxpr, weights: PyTree, min_length: int, device: Any
) -> AttentionReport:
    """:func:`explain_attention` for a traced loss, whose first argument was ``weights``."""
    num_weights = len(jax.tree.leaves(weights))
    is_weight = [i < num_weights for i in range(len(jaxpr.in_avals))]
    return AttentionReport.of(
        fuse_jaxpr(jaxpr, is_weight, _make_benefit_check(min_length, device)).sites
    )


def replace_cudnn_calls(loss_fn: Function, include_biased: bool) -> Function:
    """Replaces only the loss's own calls of cuDNN; those with a bias only if ``takes_strips``."""

    def check(attention: FusedAttentionSpec, calls_cudnn: bool) -> None:
        require(calls_cudnn and (include_biased or attention.bias is None), FusionObstacle.OTHER)

    return with_rewritten_jaxpr(
        loss_fn, lambda jaxpr, is_weight: fuse_jaxpr(jaxpr, is_weight, check).jaxpr
    )


def _make_benefit_check(min_length: int, device: Any) -> FusionCheck:
    def check(attention: FusedAttentionSpec, calls_cudnn: bool) -> None:
        require(attention.bias is None, FusionObstacle.BIAS)  # strips are slower than cuDNN
        is_long = attention.length >= min_length
        require(calls_cudnn or is_long or attention.has_kernel(device), FusionObstacle.SHORT)

    return check
