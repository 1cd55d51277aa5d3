"""Recomputation for an unchanged model: a ``jax.checkpoint`` around each traced layer."""

import collections
import logging
import math
from collections.abc import Mapping, Sequence
from typing import Any, Literal, NamedTuple

import jax
import jax.numpy as jnp
from jax.extend.core import ClosedJaxpr, JaxprEqn, Primitive
from jax.sharding import Mesh

from jdml._checks import check_choice, check_number, refuse
from jdml._internals.equations import checkpoint_around
from jdml.models.attention.form import KEPT
from jdml.partition.pipeline.staged_loss import StagedLoss
from jdml.rewrite.calls import Function, with_rewritten_jaxpr
from jdml.runtime.warn import log_once_per_job
from jdml.sharding.layer_scan import is_scan_overridden
from jdml.sharding.mesh import Sizes, as_mesh
from jdml.sharding.platforms import platform
from jdml.tracing.dataflow import collect_inputs, filter_variables
from jdml.tracing.interpret import bind
from jdml.tracing.primitives import is_checkpoint
from jdml.tracing.ragged import RAGGED_MATMULS
from jdml.tracing.remat_blocks import TracedBlock, find_blocks
from jdml.tracing.residuals import activation_bytes
from jdml.tracing.walk import (
    AnyJaxpr,
    JaxprT,
    get_bodies,
    get_scan_counts,
    open_jaxpr,
    replace_body,
    replace_equations,
    walk_equations,
)

_log = logging.getLogger("jdml.rewrite")


def remat_blocks(
    loss_fn: Function,
    fraction: float = 1.0,
    *,
    policy: Literal["full", "dots"] = "full",
    others: Literal["none", "dots"] = "none",
) -> Function:
    """Returns the same loss, whose backward pass recomputes the model's layers to save memory.

    The layers are found in the traced loss: the iterations of a Python loop or of a scan, and
    elsewhere the cuts between matmuls that need the least memory. The backward pass keeps only the
    inputs of a layer, and with FSDP it gathers the layer's weights again. This is also known as
    gradient checkpointing. The loss and its gradients do not change, except by rounding. The
    model's own calls of ``jax.checkpoint`` stay, and effects such as ``jax.debug.print`` run once.

    The head after the last layer is not recomputed, because the backward pass begins with it. A
    ``fraction`` makes two scans of one, which copy the weights' shards. On CPUs, compile the step
    with :func:`remat_options`.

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
      fraction: The share of the layers that is recomputed, rounded up. Those that keep most memory
        come first, and each iteration of a scan counts as a layer.
      policy: ``"full"`` recomputes all of such a layer. ``"dots"`` also keeps the results of its
        convolutions, fused attention and matmuls without batch dims, and recomputes the rest.
      others: The policy of the layers beyond the fraction; ``"none"`` leaves them as they are.

    Raises:
      ValueError: the fraction is not from 0 to 1, a policy is unknown, or the loss is a pipeline;
        or, when it is traced, the step has ``in_backward``.
    """
    check_number("remat_blocks", "fraction", fraction, most=1)
    check_choice("remat_blocks", "policy", policy, ("full", "dots"))
    check_choice("remat_blocks", "others", others, ("none", "dots"))
    if isinstance(loss_fn, StagedLoss):
        raise ValueError(
            "remat_blocks: the loss is a pipeline, which has a backward pass of its own. Put "
            "jax.checkpoint around the pipeline's block instead, or recompute before "
            "pipeline_layers."
        )
    if not callable(loss_fn):
        refuse("remat_blocks", "loss_fn", loss_fn, "a function")

    def rewrite(jaxpr: ClosedJaxpr, is_weight: list[bool]) -> ClosedJaxpr:
        if is_scan_overridden():
            raise ValueError(
                "remat_blocks does not work with in_backward, which takes over the scan of the "
                "layers. Put jax.checkpoint around the layer that scan_layers gets instead."
            )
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
        return _insert_checkpoints(
            jaxpr, {x: chosen[group] for group in chosen for x in group.blocks}
        )

    return with_rewritten_jaxpr(loss_fn, rewrite) if fraction or others != "none" else loss_fn


def dots_policy(primitive: Primitive, *operands: Any, **params: Any) -> bool:
    """The policy ``"dots"``, for ``jax.checkpoint``. Attention's scores have batch dims."""
    policies = jax.checkpoint_policies
    return (
        primitive.name in ("conv_general_dilated", *RAGGED_MATMULS)
        or policies.dots_with_no_batch_dims_saveable(primitive, *operands, **params)
        or policies.save_only_these_names(KEPT)(primitive, *operands, **params)
    )


def remat_options(mesh: Mesh | Sizes | None = None) -> dict[str, Any]:
    """The compiler options that recomputation needs, for ``make_step`` and ``jax.jit``.

    Before JAX 0.12, the compiler for CPUs undoes every ``jax.checkpoint`` outside of a scan. These
    options prevent that. Everywhere else they are empty.

    Args:
      mesh: The step's mesh; by default JAX's first device decides.
    """
    mesh = None if mesh is None else as_mesh("remat_options", mesh)
    if platform(mesh) != "cpu" or jax.__version_info__ >= (0, 12):
        return {}
    return {"xla_disable_hlo_passes": "cse_barrier_expander"}


class RematGroup(NamedTuple):
    """Layers that are recomputed together: a single one, or all in an iteration of a scan."""

    blocks: tuple[TracedBlock, ...]
    iterations: int


def find_remat_groups(jaxpr: AnyJaxpr, is_weight: Sequence[bool]) -> list[RematGroup]:
    """The layers whose recomputation saves memory; those that save most come first."""
    blocks = find_blocks(jaxpr, is_weight)
    # The backward pass begins with the head, which would be recomputed right after it ran.
    if blocks and not blocks[-1].is_layer and _is_after_last_checkpoint(jaxpr, blocks[-1]):
        blocks.pop()
    by_loop: dict[Any, list[TracedBlock]] = collections.defaultdict(list)
    for block in blocks:
        depth = _find_scan_depth(block)
        by_loop[block if depth is None else block.path[: depth + 1]].append(block)
    groups = [
        RematGroup(tuple(listed), 1 if isinstance(key, TracedBlock) else key[-1].length)
        for key, listed in by_loop.items()
    ]

    def saved_by_iteration(group: RematGroup) -> float:
        saved = (x.num_runs * activation_bytes(x.residuals) for x in group.blocks)
        return sum(saved) / group.iterations

    return sorted((x for x in groups if x.iterations), key=saved_by_iteration, reverse=True)


def choose_remat_groups(groups: Sequence[RematGroup], fraction: float) -> dict[RematGroup, int]:
    """The first groups, each with its number of recomputed iterations."""
    # Rounding must not turn 3 / 10 of 10 layers into 4.
    remaining = math.ceil(round(fraction * sum(x.iterations for x in groups), 6))
    chosen = {}
    for group in groups:
        if remaining > 0:
            chosen[group] = min(remaining, group.iterations)
            remaining -= group.iterations
    return chosen


def _find_scan_depth(block: TracedBlock) -> int | None:
    """The position of the outermost scan in the layer's path."""
    return next((i for i, x in enumerate(block.path) if x.length is not None), None)


def _is_after_last_checkpoint(jaxpr: AnyJaxpr, block: TracedBlock) -> bool:
    """Whether no checkpoint of the model follows the layer."""
    first = block.path[0].equation_index if block.path else block.indices[-1]
    later = replace_equations(jaxpr, jaxpr.eqns[first + 1 :])
    return not any(map(is_checkpoint, walk_equations(later)))


class _BlockPolicies(NamedTuple):
    """A layer's policy in so many first iterations of its scan, and in the others."""

    first: str
    iterations: int
    others: str = "none"


def _insert_checkpoints(
    jaxpr: JaxprT, chosen: Mapping[TracedBlock, _BlockPolicies], depth: int = 0
) -> JaxprT:
    """The jaxpr with checkpoints around these layers, whose paths reach it at ``depth``."""
    inner: dict[int, dict[TracedBlock, _BlockPolicies]] = collections.defaultdict(dict)
    for block, policies in chosen.items():
        if len(block.path) > depth:
            inner[block.path[depth].equation_index][block] = policies
    new = dict(enumerate(jaxpr.eqns))
    for number, blocks in inner.items():
        new[number] = _insert_checkpoints_in_bodies(new[number], blocks, depth)
    last_read = {
        x: i for i, equation in enumerate(jaxpr.eqns) for x in filter_variables(equation.invars)
    }
    last_read |= dict.fromkeys(filter_variables(open_jaxpr(jaxpr).outvars), len(jaxpr.eqns))
    own = [block for block in chosen if len(block.path) == depth]
    for block in own:
        *others, last = block.indices
        made = (x for equation in block.equations for x in equation.outvars)
        outputs = [x for x in made if last_read.get(x, -1) > last]
        # XLA would merge the recomputation with the forward pass, unless they are in two loops. The
        # barrier against that also makes it recompute the layers of one loop one after the other.
        is_loop = len(chosen) == 1 and depth > 0 and (block.path[-1].length or 0) > 1
        inputs = collect_inputs(block.equations)
        policy = dots_policy if chosen[block].first == "dots" else None
        new[last] = checkpoint_around(
            open_jaxpr(jaxpr),
            inputs,
            block.equations,
            outputs,
            prevent_cse=not is_loop,
            policy=policy,
        )
        for number in others:
            del new[number]
    return replace_equations(jaxpr, list(new.values()))


def _insert_checkpoints_in_bodies(
    equation: JaxprEqn, chosen: Mapping[TracedBlock, _BlockPolicies], depth: int
) -> JaxprEqn:
    new = equation
    for position, body in enumerate(get_bodies(equation)):
        inside = {x: chosen[x] for x in chosen if x.path[depth].body_index == position}
        new = replace_body(
            new, body._replace(jaxpr=_insert_checkpoints(body.jaxpr, inside, depth + 1))
        )
    block, (_, iterations, others) = next(iter(chosen.items()))
    if depth != _find_scan_depth(block) or iterations == equation.params["length"]:
        return new
    if others != "none":
        throughout = _BlockPolicies(others, equation.params["length"])
        equation = _insert_checkpoints_in_bodies(equation, dict.fromkeys(chosen, throughout), depth)
    return _split_scan(new, equation, iterations)


def _split_scan(first: JaxprEqn, second: JaxprEqn, count: int) -> JaxprEqn:
    """An equation that runs ``count`` iterations of one scan, and the others of an equal one."""
    num_constants, num_carries = get_scan_counts(first)
    num_whole, length = num_constants + num_carries, first.params["length"]
    parts = [(first, count), (second, length - count)]
    order = (1, 0) if first.params["reverse"] else (0, 1)

    def split_scan(*operands: Any) -> list[Any]:
        constants, carries = operands[:num_constants], operands[num_constants:num_whole]
        rows = [jax.lax.split(x, (count, length - count)) for x in operands[num_whole:]]
        stacked = {}
        for part in order:
            scan, iterations = parts[part]
            arguments = [*constants, *carries, *(x[part] for x in rows)]
            results = bind(scan, arguments, scan.params | {"length": iterations})
            carries, stacked[part] = tuple(results[:num_carries]), results[num_carries:]
        return [*carries, *map(jnp.concatenate, zip(stacked[0], stacked[1], strict=True))]

    with first.ctx.manager:
        (call,) = jax.make_jaxpr(jax.jit(split_scan))(*(x.aval for x in first.invars)).eqns
    return call.replace(invars=first.invars, outvars=first.outvars)
