"""Public entry points of attention fusion: ``fuse_attention`` and ``explain_attention``.

Both run the jaxpr pass in ``fusion_pass``. This module validates their arguments and decides when
fusion is worthwhile. The Trainer uses the two variants at the end of the file.
"""

from collections.abc import Callable
from typing import Any

import jax
from jax.extend.core import Jaxpr

from jdml._checks import check_int, refuse
from jdml._typing import PyTree
from jdml.compiler.loss_passes.attention.fusion_pass import FusionCheck, fuse_jaxpr
from jdml.compiler.loss_passes.attention.replacement import FusedAttentionSpec
from jdml.compiler.loss_passes.attention.report import AttentionReport, FusionObstacle, require
from jdml.compiler.loss_passes.calls import with_rewritten_jaxpr
from jdml.compiler.stages.staged_loss import StagedLoss
from jdml.kernels.attention.backends import TILED
from jdml.runtime.optimizing import is_optimizing
from jdml.sharding.platforms import first_device


def fuse_attention[Function: Callable[..., Any]](
    loss_fn: Function,
    *,
    min_length: int = 0,
    device: Any = None,
    on_report: Callable[[AttentionReport], Any] | None = None,
    store_scores: bool = False,
) -> Function:
    """Returns ``loss_fn`` with fused attention wherever that is provably equivalent.

    It replaces ``softmax(scale · q kᵀ) v`` with any soft cap, bias and mask, whether Flax, JAX,
    cuDNN or the model's own einsums compute it, including inside ``jit``, ``scan``, ``cond`` and
    ``jax.checkpoint``. The replacement uses the kernels of
    :func:`jdml.models.attention.dot_product_attention`, which do not store the scores. Loss and
    derivatives change only by rounding; forward-mode and higher ones run in blocks of queries.
    All other attention is left unchanged, and :func:`explain_attention` reports why.

    Operands are never downcast, so float32 attention gets no GPU kernel. A mask's fill value of
    -1e6, or half of the lowest float16, is assumed to dominate any score. With a fill value closer
    to 0, an additive mask or a bias, each step detects the queries that may give weight to masked
    keys, and recomputes them with the model's original operations.

    Args:
      loss_fn: Any function of arrays, pytrees and NNX modules. Floats outside its first argument
        are treated as data if they form an additive mask, and get no gradient through the mask.
      min_length: Attention over fewer positions is left unchanged if it has a bias or gets no
        kernel, because fusion would save little memory and be slower.
      device: A device that will run the loss. Defaults to a device of the current mesh, or JAX's
        first device.
      on_report: A callback that receives the report each time the returned function is traced.
      store_scores: Whether attention without a kernel is left unchanged where that is faster than
        the loop over tiles. It then needs more memory.

    Raises:
      ValueError: ``loss_fn`` is a pipeline; apply ``fuse_attention`` to its layer function.
    """
    if isinstance(loss_fn, StagedLoss):
        raise ValueError(
            "fuse_attention does not take a pipeline, which computes its own gradients. Pass "
            "fuse_attention(block) to pipeline instead, or apply it before pipeline_layers."
        )
    if not callable(loss_fn):
        refuse("fuse_attention", "loss_fn", loss_fn, "a function")
    check_int("fuse_attention", "min_length", min_length, least=0)

    def rewrite(jaxpr: Jaxpr, is_weight: list[bool]) -> Jaxpr:
        target = device or first_device()
        check = _make_benefit_check(min_length, target, store_scores)
        result = fuse_jaxpr(jaxpr, is_weight, check, target)
        if on_report is not None:
            on_report(AttentionReport.of(result.sites))
        return result.jaxpr

    return with_rewritten_jaxpr(loss_fn, rewrite)


def explain_attention(
    loss_fn: Callable[..., Any], *args: PyTree, min_length: int = 0, device: Any = None
) -> AttentionReport:
    """Reports which attention in ``loss_fn(*args)`` :func:`fuse_attention` would replace.

    The loss is only traced, so shapes suffice. For each source line that cannot be fused, the
    report gives the size of the stored scores, the reason, and a code change that avoids them.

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
    jaxpr: Jaxpr, weights: PyTree, min_length: int, device: Any
) -> AttentionReport:
    """Runs :func:`explain_attention` on a traced loss whose first argument was ``weights``."""
    num_weights = len(jax.tree.leaves(weights))
    is_weight = [i < num_weights for i in range(len(jaxpr.in_avals))]
    check = _make_benefit_check(min_length, device)
    return AttentionReport.of(fuse_jaxpr(jaxpr, is_weight, check, device).sites)


def replace_cudnn_calls[Function: Callable[..., Any]](
    loss_fn: Function, include_biased: bool
) -> Function:
    """Returns ``loss_fn`` with only its direct cuDNN calls replaced by jdml's attention.

    Calls with a bias are replaced only if ``include_biased`` is set, because jdml's call may
    be slower.
    """

    def check(attention: FusedAttentionSpec, calls_cudnn: bool) -> None:
        require(is_optimizing(), FusionObstacle.NO_KERNELS)
        require(calls_cudnn and (include_biased or not attention.has_bias), FusionObstacle.OTHER)

    return with_rewritten_jaxpr(
        loss_fn, lambda jaxpr, is_weight: fuse_jaxpr(jaxpr, is_weight, check, first_device()).jaxpr
    )


def _make_benefit_check(min_length: int, device: Any, store_scores: bool = False) -> FusionCheck:
    """Returns a check that rejects valid replacements that would bring no benefit."""

    def check(attention: FusedAttentionSpec, calls_cudnn: bool) -> None:
        if calls_cudnn:
            require(is_optimizing(), FusionObstacle.NO_KERNELS)  # The user's own kernel stays.
            require(not attention.has_bias, FusionObstacle.BIAS)
            return
        if attention.length < min_length:
            has_kernel = attention.choose_implementation(device).backend is not TILED
            # The search for masks in a bias has a fixed cost, which short sequences do not repay.
            require(has_kernel and not attention.has_bias, FusionObstacle.SHORT)
        require(not (store_scores and attention.has_slow_tiles(device)), FusionObstacle.SLOW_TILES)

    return check
