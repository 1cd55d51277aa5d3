"""Automatic rematerialization: wraps each layer of a traced loss in ``jax.checkpoint``.

::

    for w in weights: x = layer(w, x)                  # before
    for w in weights: x = jax.checkpoint(layer)(w, x)  # after

``jdml.compiler.analysis.remat_blocks`` finds the *blocks*: the sets of equations that make up the
layers. This module chooses among them and inserts the checkpoints. If only some iterations of a
scan are chosen, the scan is split in two. The loss and its gradients are preserved up to rounding.
If no block would save memory, no checkpoint is added.
"""

import collections
import logging
import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Literal, NamedTuple, get_args

import jax
import jax.numpy as jnp
from jax.extend.core import Jaxpr, JaxprEqn, Primitive

from jdml._checks import check_choice, check_number, refuse
from jdml._internals.equations import checkpoint_around
from jdml.compiler.analysis.live_code import without_dead_code
from jdml.compiler.analysis.ragged import RAGGED_MATMULS
from jdml.compiler.analysis.remat_blocks import TracedBlock, find_blocks
from jdml.compiler.analysis.residuals import activation_bytes
from jdml.compiler.float8_dot import Float8Policy
from jdml.compiler.loss_passes.calls import with_rewritten_jaxpr
from jdml.compiler.stages.staged_loss import StagedLoss
from jdml.kernels.attention.form import KEPT
from jdml.runtime.warn import log_once_per_job
from jdml.tracing.dataflow import collect_inputs, filter_variables
from jdml.tracing.interpret import bind
from jdml.tracing.primitives import is_checkpoint
from jdml.tracing.walk import (
    get_bodies,
    get_scan_counts,
    replace_body,
    replace_equations,
    walk_equations,
)

_log = logging.getLogger("jdml.rewrite")

RematPolicy = Literal["full", "attention", "dots"]
"""What a recomputed layer keeps: nothing, attention's results, or also those of its matmuls."""

FractionPolicy = Literal["full", "attention"]
"""The policies that a plan gives to a fraction of the layers."""

OthersPolicy = Literal["none", "attention", "dots"]
"""The policy of the layers outside the chosen fraction; ``"none"`` gives them no checkpoint."""


def remat_blocks[Function: Callable[..., Any]](
    loss_fn: Function,
    fraction: float = 1.0,
    *,
    policy: RematPolicy = "full",
    others: OthersPolicy = "none",
) -> Function:
    """Returns ``loss_fn`` with its layers recomputed in the backward pass, to save memory.

    The layers are found in the traced loss as the iterations of a Python loop or a scan. Other code
    is split between matmuls, at the points that need the least memory. Only the inputs of a layer
    are saved, and with FSDP the backward pass gathers the layer's weights again. This is also known
    as gradient checkpointing. The loss and its gradients change only by rounding. Existing
    ``jax.checkpoint`` calls are preserved, and effects such as ``jax.debug.print`` run once.

    The head after the last layer is not recomputed, because the backward pass begins with it. A
    ``fraction`` below 1 can split a scan in two, which copies the weight shards.

    Examples:
      >>> import jax, jax.numpy as jnp
      >>> from jdml.rewrite import remat_blocks
      >>> def loss_fn(params, x):
      ...     for weight in params:
      ...         x = x + jnp.tanh(x @ weight)
      ...     return jnp.mean(x**2)
      >>> params, x = [jnp.eye(8)] * 4, jnp.ones((2, 8))
      >>> str(jax.make_jaxpr(remat_blocks(loss_fn))(params, x)).count("remat")
      4

    Args:
      loss_fn: Any function that ``jax.jit`` can trace, with the weights or an NNX module as its
        first argument. It may update the variables of NNX modules in its arguments.
      fraction: The fraction of layers to recompute, rounded up. Layers with the largest saved
        activations come first, and each iteration of a scan counts as a layer.
      policy: ``"full"`` recomputes the entire layer. ``"attention"`` saves the results of its
        fused attention, which are small and, for long sequences, slow to recompute. ``"dots"`` also
        saves those of its convolutions and matmuls without batch dims.
      others: The policy for the remaining layers; ``"none"`` leaves them unchanged.

    Raises:
      ValueError: the fraction is not from 0 to 1, a policy is unknown, or the loss is a pipeline.
    """
    check_number("remat_blocks", "fraction", fraction, most=1)
    check_choice("remat_blocks", "policy", policy, get_args(RematPolicy))
    check_choice("remat_blocks", "others", others, get_args(OthersPolicy))
    if isinstance(loss_fn, StagedLoss):
        raise ValueError(
            "remat_blocks: the loss is a pipeline, which has a backward pass of its own. Put "
            "jax.checkpoint around the pipeline's block instead, or recompute before "
            "pipeline_layers."
        )
    if not callable(loss_fn):
        refuse("remat_blocks", "loss_fn", loss_fn, "a function")

    def rewrite(jaxpr: Jaxpr, is_weight: list[bool]) -> Jaxpr:
        jaxpr = without_dead_code(jaxpr)  # The planner's fraction counts only live blocks.
        groups = find_remat_groups(jaxpr, is_weight)
        if not groups and not any(map(is_checkpoint, walk_equations(jaxpr))):
            log_once_per_job(
                _log,
                "Nothing is recomputed, because that would save no memory in any layer.",
            )
        chosen = {x: _BlockPolicies(others, x.iterations) for x in groups if others != "none"}
        if policy != others:
            counts = choose_remat_groups(groups, fraction)
            chosen |= {x: _BlockPolicies(policy, count, others) for x, count in counts.items()}
        block_policies = {x: chosen[group] for group in chosen for x in group.blocks}
        return _insert_checkpoints(jaxpr, block_policies)

    return with_rewritten_jaxpr(loss_fn, rewrite) if fraction or others != "none" else loss_fn


attention_policy = jax.checkpoint_policies.save_only_these_names(KEPT)
"""The ``"attention"`` policy, which saves the output and the log-sum-exp of fused attention."""


dense_matmuls_policy = Float8Policy(jax.checkpoint_policies.dots_with_no_batch_dims_saveable)
"""Saves the results of matmuls without batch dims, also of those in fp8."""


def dots_policy(primitive: Primitive, *operands: Any, **params: Any) -> bool:
    """Implements the ``"dots"`` policy for ``jax.checkpoint``.

    It saves the outputs of convolutions, ragged matmuls, fused attention, and matmuls without batch
    dims. Attention scores come from a batched matmul, so they are recomputed.
    """
    return (
        primitive.name in ("conv_general_dilated", *RAGGED_MATMULS)
        or dense_matmuls_policy(primitive, *operands, **params)
        or attention_policy(primitive, *operands, **params)
    )


_CHECKPOINT_POLICIES = {"full": None, "attention": attention_policy, "dots": dots_policy}


class RematGroup(NamedTuple):
    """Blocks that are rematerialized together: one block, or all blocks in the body of a scan.

    ``iterations`` is the length of the scan, or 1 outside of a scan.
    """

    blocks: tuple[TracedBlock, ...]
    iterations: int


def find_remat_groups(jaxpr: Jaxpr, is_weight: Sequence[bool]) -> list[RematGroup]:
    """Returns the groups worth rematerializing, with the largest saving per iteration first."""
    blocks = find_blocks(jaxpr, is_weight)
    # The backward pass begins with the head, which would be recomputed right after it ran.
    if blocks and not blocks[-1].is_layer and _is_after_last_checkpoint(jaxpr, blocks[-1]):
        blocks.pop()
    # The key is the path to a block's outermost scan, or the block itself outside of scans.
    by_loop: dict[Any, list[TracedBlock]] = collections.defaultdict(list)
    for block in blocks:
        depth = _find_scan_depth(block)
        by_loop[block if depth is None else block.path[: depth + 1]].append(block)
    groups = [
        RematGroup(tuple(members), 1 if isinstance(key, TracedBlock) else key[-1].length)
        for key, members in by_loop.items()
    ]

    def saved_bytes_per_iteration(group: RematGroup) -> float:
        saved = (x.num_runs * activation_bytes(x.residuals) for x in group.blocks)
        return sum(saved) / group.iterations

    return sorted((x for x in groups if x.iterations), key=saved_bytes_per_iteration, reverse=True)


def choose_remat_groups(groups: Sequence[RematGroup], fraction: float) -> dict[RematGroup, int]:
    """Takes groups in order until they cover ``fraction`` of all iterations.

    Returns:
      The number of iterations to rematerialize in each chosen group.
    """
    # The inner round keeps floating-point error from turning 3/10 of 10 layers into 4.
    remaining = math.ceil(round(fraction * sum(x.iterations for x in groups), 6))
    chosen = {}
    for group in groups:
        if remaining > 0:
            chosen[group] = min(remaining, group.iterations)
            remaining -= group.iterations
    return chosen


def _find_scan_depth(block: TracedBlock) -> int | None:
    """Returns the index of the outermost scan among the block's enclosing equations, or None."""
    return next((i for i, x in enumerate(block.path) if x.length is not None), None)


def _is_after_last_checkpoint(jaxpr: Jaxpr, block: TracedBlock) -> bool:
    """Checks that no user-written ``jax.checkpoint`` follows the block."""
    first = block.path[0].equation_index if block.path else block.indices[-1]
    later = replace_equations(jaxpr, jaxpr.eqns[first + 1 :])
    return not any(map(is_checkpoint, walk_equations(later)))


class _BlockPolicies(NamedTuple):
    """A block's remat policy: ``first`` for its first ``iterations`` runs, then ``others``."""

    first: str
    iterations: int
    others: str = "none"


def _insert_checkpoints(
    jaxpr: Jaxpr, chosen: Mapping[TracedBlock, _BlockPolicies], depth: int = 0
) -> Jaxpr:
    """Returns the jaxpr with a checkpoint around each chosen block.

    ``depth`` is the nesting level of ``jaxpr``, and indexes each block's path of enclosing
    equations.
    """
    # First recurse into the equations whose bodies contain chosen blocks.
    nested_blocks: dict[int, dict[TracedBlock, _BlockPolicies]] = collections.defaultdict(dict)
    for block, policies in chosen.items():
        if len(block.path) > depth:
            nested_blocks[block.path[depth].equation_index][block] = policies
    equations = dict(enumerate(jaxpr.eqns))
    for index, blocks in nested_blocks.items():
        equations[index] = _insert_checkpoints_in_bodies(equations[index], blocks, depth)
    last_read = {
        x: i for i, equation in enumerate(jaxpr.eqns) for x in filter_variables(equation.invars)
    }
    last_read |= dict.fromkeys(filter_variables(jaxpr.outvars), len(jaxpr.eqns))
    # Then replace each block of this jaxpr with a checkpoint, at the block's last equation.
    local_blocks = [block for block in chosen if len(block.path) == depth]
    for block in local_blocks:
        *earlier, last = block.indices
        produced = (x for equation in block.equations for x in equation.outvars)
        outputs = [x for x in produced if last_read.get(x, -1) > last]
        # XLA would merge the recomputation with the forward pass (CSE), unless the two run in
        # separate loops. A loop body with several blocks still needs the CSE barrier, which makes
        # XLA recompute the blocks one at a time.
        is_alone_in_loop = len(chosen) == 1 and depth > 0 and (block.path[-1].length or 0) > 1
        inputs = collect_inputs(block.equations)
        equations[last] = checkpoint_around(
            jaxpr,
            inputs,
            block.equations,
            outputs,
            prevent_cse=not is_alone_in_loop,
            policy=_CHECKPOINT_POLICIES[chosen[block].first],
        )
        for index in earlier:
            del equations[index]
    return replace_equations(jaxpr, list(equations.values()))


def _insert_checkpoints_in_bodies(
    equation: JaxprEqn, chosen: Mapping[TracedBlock, _BlockPolicies], depth: int
) -> JaxprEqn:
    """Inserts checkpoints in an equation's bodies, and splits a scan that needs two policies."""
    new = equation
    for position, body in enumerate(get_bodies(equation)):
        inside = {x: chosen[x] for x in chosen if x.path[depth].body_index == position}
        new_body = body._replace(jaxpr=_insert_checkpoints(body.jaxpr, inside, depth + 1))
        new = replace_body(new, new_body)
    # Only the outermost scan is split, and only if some iterations need another policy. Its blocks
    # form one group with the same policies, so any of them can be inspected.
    block, (_, iterations, others) = next(iter(chosen.items()))
    if depth != _find_scan_depth(block) or iterations == equation.params["length"]:
        return new
    if others != "none":
        other_policies = _BlockPolicies(others, equation.params["length"])
        equation = _insert_checkpoints_in_bodies(
            equation, dict.fromkeys(chosen, other_policies), depth
        )
    return _split_scan(new, equation, iterations)


def _split_scan(first: JaxprEqn, second: JaxprEqn, count: int) -> JaxprEqn:
    """Returns one equation that runs two versions of a scan over different parts of its inputs.

    ``first`` handles the first ``count`` entries of the scanned inputs, and ``second`` the rest.
    """
    num_constants, num_carries = get_scan_counts(first)
    num_unscanned, length = num_constants + num_carries, first.params["length"]
    scans = [(first, count), (second, length - count)]
    order = (1, 0) if first.params["reverse"] else (0, 1)

    def split_scan(*operands: Any) -> list[Any]:
        constants, carries = operands[:num_constants], operands[num_constants:num_unscanned]
        split_inputs = [jax.lax.split(x, (count, length - count)) for x in operands[num_unscanned:]]
        stacked = {}
        for index in order:
            scan, iterations = scans[index]
            arguments = [*constants, *carries, *(x[index] for x in split_inputs)]
            results = bind(scan, arguments, scan.params | {"length": iterations})
            carries, stacked[index] = tuple(results[:num_carries]), results[num_carries:]
        return [*carries, *map(jnp.concatenate, zip(stacked[0], stacked[1], strict=True))]

    with first.ctx.manager:
        (call,) = jax.make_jaxpr(jax.jit(split_scan))(*(x.aval for x in first.invars)).eqns
    return call.replace(invars=first.invars, outvars=first.outvars)
