"""Gives the builder a traced step, with the roles and the shardings that were found for it.

If no memory policy makes the step fit, its variants are tried: other layouts of a sampler's copy of
the weights, and micro-batches that begin after the code that prepares the batch.
"""

import contextlib
import dataclasses
import functools
from collections.abc import Callable, Iterator

import jax

from jdml.compiler.costs.compiled.program import count_device_bytes
from jdml.compiler.drivers.forward import list_micro_batch_counts
from jdml.compiler.planning.loop.forward import ForwardRefusal
from jdml.compiler.planning.memory_errors import StepTooLargeError
from jdml.compiler.planning.mesh import format_mesh
from jdml.compiler.reports.memory import MemoryKind
from jdml.compiler.step_plan import MemoryPolicy
from jdml.custom_step.analysis.roles import StepAnalysis
from jdml.custom_step.donation import with_step_advice
from jdml.custom_step.function import CustomFunction
from jdml.custom_step.layout import with_outer_advice, with_written_losses
from jdml.custom_step.options import CALLER
from jdml.custom_step.signature import ProgramSignature
from jdml.custom_step.tasks import list_copied_leaves, list_resident_leaves
from jdml.runtime.plan_store import PlanStore
from jdml.runtime.wording import format_bytes
from jdml.sharding.mesh import WORKERS
from jdml.step.layout.losses import count_batch_shards
from jdml.step.layout.roles import Roles
from jdml.step.layout.step_layout import ForwardSavings, JitShardings, StepLayout

_SMALLER_STEP = (
    "Use a smaller batch, or a mesh that shards the weights further, or large images over 'seq'"
)


def lay_out(signature: ProgramSignature) -> StepLayout[CustomFunction]:
    """Returns the layout of the program that takes ``signature.group_leaves``."""
    placement = signature.layout
    analysis = placement.analysis
    losses = sorted(placement.losses, key=lambda loss: -loss.task.site.activation_bytes)
    policy = losses[0].plan.policy if losses else MemoryPolicy()
    forward = None
    if analysis.step.is_planned and not analysis.is_training:
        forward, policy = _choose_forward_savings(signature)
    remedy = _SMALLER_STEP
    if analysis.plain_gradient_lines:
        remedy = "Differentiate with jdml.value_and_grad, so that jdml can make it fit"
    shardings = [abstract.sharding for abstract in signature.abstract_inputs]
    summary = shardings, signature.result_shardings, placement.merged.has_changed
    return StepLayout(
        caller=analysis.step.options.caller,
        name=analysis.step.name,
        mesh=signature.mesh,
        make_function=functools.partial(CustomFunction, signature),
        arguments=signature.group_leaves(signature.abstract_inputs),
        roles=_find_roles(signature),
        shardings=JitShardings(results=list(signature.result_shardings.values())),
        policy=policy,
        options=analysis.step.options if analysis.step.is_planned else None,
        losses=losses,
        forward=forward,
        variants=_list_variants(signature),
        store=PlanStore(lambda: (placement.store.describe_program(), summary)),
        remedy=remedy,
        per_worker_option=f"workers={WORKERS!r}",
    )


@contextlib.contextmanager
def advising_on_size(signature: ProgramSignature) -> Iterator[None]:
    """Extends the error for a step that is too large by advice on the user's code."""
    placement = signature.layout
    try:
        yield
    except StepTooLargeError as error:
        if placement.losses:
            error = with_outer_advice(error, placement.merged)
        raise with_step_advice(error, placement.analysis) from None


def check_state_fits(signature: ProgramSignature) -> None:
    """Raises ``StepTooLargeError`` if the state alone exceeds a device, before it is created."""
    analysis = signature.layout.analysis
    mesh = signature.mesh.value
    size = count_device_bytes(
        [signature.abstract_leaves[i] for i in list_resident_leaves(analysis)]
    )
    limit = analysis.step.options.budget(list(mesh.devices.flat)).limit
    if size > limit:
        remedy = "Give more devices to 'fsdp', or leave out mesh="
        if signature.mesh.chosen_by != "user" or mesh.shape.get("fsdp", 1) == len(jax.devices()):
            remedy = "Use more devices, or a smaller state"
        error = StepTooLargeError(
            f"{CALLER}: on {format_mesh(mesh)}, the state takes {format_bytes(size)} of a device, "
            f"which may use {format_bytes(limit)}. {remedy}."
        )
        raise with_step_advice(error, analysis)


def find_mirrors(analysis: StepAnalysis) -> dict[int, int]:
    """Returns leaf index → index of its parameter, for leaves such as the moments of Adam.

    A mirror is not trained, and the step matches its dims one to one with a parameter's.
    """
    param_by_key = {analysis.get_dims_key(analysis.leaves[i]): i for i in sorted(analysis.params)}
    mirrors = {}
    for index in sorted((analysis.weights | analysis.optimizer_leaves) - analysis.params):
        key = analysis.get_dims_key(analysis.leaves[index])
        if key in param_by_key:
            mirrors[index] = param_by_key[key]
    return mirrors


def _find_roles(signature: ProgramSignature) -> Roles:
    analysis = signature.layout.analysis
    kinds: dict[int, MemoryKind] = {}  # A later role replaces an earlier one.
    kinds |= dict.fromkeys(analysis.changed_leaves | analysis.weights, "other state")
    # A donated array with a batch dim is state, such as a cache.
    kinds |= dict.fromkeys(signature.batch_dims.keys() - set(signature.donated), "batch")
    kinds |= dict.fromkeys(analysis.weights - find_mirrors(analysis).keys(), "weights")
    kinds |= dict.fromkeys(analysis.optimizer_leaves, "optimizer state")
    leaves = signature.donated + signature.retained
    listed = [kinds.get(index, "other arguments") for index in leaves]
    if copy := signature.copy:
        listed += ["weights" if i in copy.in_place else "copy of the weights" for i in copy.passed]
    copied = set(list_copied_leaves(analysis))
    undonated = tuple(position for position, index in enumerate(leaves) if index in copied)
    return Roles(tuple(listed), undonated)


def _list_variants(
    signature: ProgramSignature,
) -> dict[str, Callable[[], StepLayout[CustomFunction]]]:
    """Returns a function that creates each variant, by its name."""
    analysis = signature.layout.analysis
    variants: dict[str, Callable[[], StepLayout[CustomFunction]]] = {}

    def fall_back(plan: Callable[[], ProgramSignature]) -> StepLayout[CustomFunction]:
        return lay_out(plan())

    def split_later() -> StepLayout[CustomFunction]:
        """Starts the micro-batches after the code that prepares the batch, to make them smaller."""
        in_place = signature.fallbacks[-1]() if signature.fallbacks else signature
        if in_place.layout.merged.has_changed:
            return lay_out(
                dataclasses.replace(in_place, layout=with_written_losses(in_place.layout))
            )
        return lay_out(dataclasses.replace(in_place, splits_inner_batch=True))

    for rank, fallback in enumerate(signature.fallbacks, start=2):
        variants[f"layout {rank}"] = functools.partial(fall_back, fallback)
    has_inner_batch = not analysis.is_training and analysis.inner_batch_size != analysis.batch_size
    if signature.layout.merged.has_changed or (
        has_inner_batch and not signature.splits_inner_batch
    ):
        variants["later micro-batches"] = split_later
    return variants


def _choose_forward_savings(signature: ProgramSignature) -> tuple[ForwardSavings, MemoryPolicy]:
    """Returns how a step without gradients may save memory, and what the user has asked for."""
    analysis = signature.layout.analysis
    options = analysis.step.options
    num_shards = count_batch_shards(signature.layout.mesh.value)
    min_count = 1 if options.accumulate == "auto" else options.accumulate
    counts = list_micro_batch_counts(signature.forward_batch_size, num_shards, min_count)
    remedy = _SMALLER_STEP
    if options.accumulate != "auto":
        counts = counts[:1]
        remedy = "Leave out accumulate=, so that jdml chooses the micro-batches"
    opening = f"{CALLER}: in {analysis.step.name},"
    savings = ForwardSavings(
        micro_batch_counts=counts,
        could_use_tiles=lambda function: function.outer_passes.could_use_tiles(),
        refusal=ForwardRefusal(opening, analysis.batch_size, "of a device", remedy),
        unread_bytes=signature.copy.unread_bytes if signature.copy else None,
    )
    # Only a measurement can show that there is room for attention scores.
    return savings, MemoryPolicy(counts[0], stores_scores=options.limits_memory)
