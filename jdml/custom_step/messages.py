"""Describes the plan of a custom step, in log messages and in the report of ``explain``."""

import collections
import dataclasses

import jax
from jax.sharding import Mesh

from jdml._checks import abridged
from jdml.compiler.messages import describe_attention, describe_mesh, describe_rewrites
from jdml.compiler.report import Report, describe_compiler_options
from jdml.compiler.unrolled_layers import describe_unrolled_layers
from jdml.custom_step.layout import describe_donation
from jdml.custom_step.memory import FittedProgram
from jdml.custom_step.program import CustomProgram, ProgramSignature
from jdml.custom_step.tasks import list_copied_leaves
from jdml.plan.compiler.program import count_device_bytes
from jdml.runtime.wording import counted, format_bytes, without_defaults
from jdml.sharding import Explanation
from jdml.sharding import collectives as find_collectives
from jdml.sharding.auto.explain import explain_graph
from jdml.sharding.auto.traffic import total_bytes
from jdml.sharding.divisibility import count_shards
from jdml.train.step.assembly import WORKERS, get_batch_axes

_NOTABLE_BYTES = 1e8
"""Avoidable copies are logged if they take at least this much memory on a device."""


def describe_layout(signature: ProgramSignature) -> list[str]:
    """Returns the messages of the first phase of planning."""
    layout, analysis = signature.layout, signature.layout.analysis
    lines = [describe_mesh(signature.mesh)]
    if signature.workers:
        workers = counted(signature.mesh.value.shape[WORKERS], "worker")
        lines.append(f"the step runs on each of {workers}; {_describe_batch(signature)}")
    lines += layout.notes
    if unplanned := analysis.unplanned_lines:
        lines.append(
            f"the loss at {abridged(unplanned, 2)} has no batch, or is differentiated with respect "
            "to its examples, so it gets no rematerialization, gradient accumulation, precision "
            "or codec"
        )
    if plain := analysis.plain_gradient_lines:
        lines.append(
            f"the gradient at {abridged(plain, 2)} is sharded, but gets no fused attention, "
            "rematerialization or gradient accumulation; these need jdml.value_and_grad, outside "
            "of vmap and of other gradients"
        )
    copied = count_device_bytes(
        [signature.abstract_leaves[i] for i in list_copied_leaves(analysis)]
    )
    if copied >= _NOTABLE_BYTES:
        lines.append(f"{describe_donation(analysis)}, {format_bytes(copied)} on a device")
    jaxprs = [analysis.trace.jaxpr, *(site.loss.jaxpr for site in analysis.sites)]
    constants = {id(x): getattr(x, "nbytes", 0) for jaxpr in jaxprs for x in jaxpr.consts}
    if (size := sum(constants.values())) >= _NOTABLE_BYTES:
        lines.append(
            f"the step reads {format_bytes(size)} of global or closed-over arrays, which jdml "
            "cannot shard; pass them as arguments"
        )
    return list(dict.fromkeys([*lines, *_describe_deep_loop(signature)]))


def _describe_deep_loop(signature: ProgramSignature) -> list[str]:
    """Returns the advice to scan for the first loss that needs it, or else for the whole step."""
    analysis, mesh = signature.layout.analysis, signature.mesh.value
    for site in analysis.sites:
        if lines := describe_unrolled_layers(site.loss.jaxpr, mesh, is_loss=True):
            return lines
    return describe_unrolled_layers(analysis.trace.jaxpr, mesh, is_loss=False)


def describe_program(fitted: FittedProgram) -> list[str]:
    """Returns the messages of the second phase: rewrites, memory and the codec."""
    program = fitted.program
    codec = program.signature.layout.analysis.step.options.codec
    lines = [line for x in program.gradients for line in describe_rewrites(x.plan)] + fitted.lines
    _ = program.traced  # Tracing fills in the reports of the gradients.
    for gradient in program.gradients:
        loss, report = f"the loss at {gradient.task.site.line}", gradient.stage.split_report
        if report and not report.is_exact:
            lines.append(f"{loss} runs on the whole batch, because {report.reason}")
        if gradient.uses_codec:
            line = f"the all-reduce over {WORKERS!r} uses {without_defaults(codec)}"
            exempt = abridged(gradient.uncompressed.values(), 4)
            lines.append(f"{line}, except for {exempt}" if exempt else line)
        if gradient.exact_share >= 0.01:
            lines.append(
                f"{gradient.exact_share:.0%} of the gradient of {loss} is also summed without the "
                "codec, because it is not provably a sum over the examples"
            )
    return list(dict.fromkeys(lines))


def explain(fitted: FittedProgram) -> Report:
    """Returns the report of ``CustomStep.explain``."""
    program, signature = fitted.program, fitted.program.signature
    lines = describe_layout(signature)
    lines += [] if signature.workers else [_describe_batch(signature)]
    for task, plan, _ in signature.layout.losses:
        trained, total = (
            sum(x.size for x in jax.tree.leaves(x)) for x in (task.trained, task.params)
        )
        shards = counted(_count_batch_shards(task.batch_size, plan.mesh.value), "shard")
        lines.append(
            f"the loss at {task.site.line} trains {trained:,} of its {total:,} weights, on "
            f"{task.site.batch_size:,} examples in {shards}"
        )
        # The fused sites come first, and `describe_program` lists them.
        lines += describe_attention(plan)[len(plan.attention.value.report.replaced) :]
    if signature.layout.losses:
        lines.append(
            "moments, averages and targets are sharded like their weights, and not listed"
            if signature.layout.analysis.params
            else "the step creates its own weights, so only its losses are planned and sharded"
        )
    lines += describe_program(fitted)
    lines += _describe_traffic(program)
    lines += describe_compiler_options(program.compiler_options, program.mesh)
    return Report(tuple(dict.fromkeys(lines)), _explain_weights(signature))


def _describe_traffic(program: CustomProgram) -> list[str]:
    """Returns the compiled step's bytes by mesh axes, if the devices are attached."""
    if not program.signature.layout.analysis.step.options.has_attached_devices:
        return []
    by_axes = collections.defaultdict(list)
    for x in find_collectives(program.lower().compile(), program.mesh):
        by_axes[" × ".join(x.axes or ("other groups",))].append(x)
    sent = [f"{format_bytes(total_bytes(xs))} over {axes}" for axes, xs in sorted(by_axes.items())]
    return [f"in a step, a device sends up to {', '.join(sent)}"] if sent else []


def _count_batch_shards(batch_size: int, mesh: Mesh) -> int:
    count = count_shards(get_batch_axes(mesh), mesh)
    return 1 if batch_size % count else count


def _describe_batch(signature: ProgramSignature) -> str:
    infos = signature.layout.analysis.step.infos
    names = [
        f"dim {dim} of {infos[i].path}" if dim else infos[i].path
        for i, dim in sorted(signature.batch_dims.items())
    ]
    return f"the examples are in {abridged(names, 8)}" if names else "no argument has examples"


def _explain_weights(signature: ProgramSignature) -> Explanation:
    """Returns the table of specs, for the weights of all networks, but not their copies."""
    layout = signature.layout
    analysis = layout.analysis
    keys = list(map(analysis.get_dims_key, analysis.leaves))
    of_params = {keys[i] for i in analysis.params}
    weights = [
        i for i in sorted(analysis.weights) if i in analysis.params or keys[i] not in of_params
    ]
    specs = collections.OrderedDict((analysis.step.infos[i].path, layout.specs[i]) for i in weights)
    table = explain_graph(analysis.build_marked_graph(weights), specs, layout.mesh.value, specs)
    # Its lower bounds on the traffic assume one loss that trains all of these weights.
    return dataclasses.replace(table, floor_bytes={})
