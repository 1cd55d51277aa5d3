"""Describes the plan of a ``jdml.jit`` step, in log messages and in the report of ``explain``.

Planning has two phases: the first chooses the mesh and the shardings, and the second makes the step
fit in memory. *Outer* code is outside of all the step's losses.
"""

import collections
import dataclasses
from collections.abc import Iterator, Sequence

from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

from jdml._checks import abridged
from jdml.communicate.codecs.names import format_codec
from jdml.compiler.costs.compiled.program import count_device_bytes
from jdml.compiler.costs.schedule.step_time import format_time
from jdml.compiler.gradient_passes.auto_sharding.explain import Explanation, explain_graph
from jdml.compiler.planning.codec import describe_codec
from jdml.compiler.planning.network import describe_network
from jdml.compiler.planning.positions import describe_exchanges
from jdml.compiler.reports.messages import (
    describe_mesh,
    describe_rewrites,
    describe_unused_fsdp,
    is_large_attention,
)
from jdml.compiler.reports.unrolled_layers import describe_unrolled_layers
from jdml.custom_step.analysis.roles import StepAnalysis
from jdml.custom_step.analysis.used_gradients import find_used_gradients
from jdml.custom_step.donation import describe_donation, list_leaves_to_donate
from jdml.custom_step.function import CustomFunction
from jdml.custom_step.planned_gradient import PlannedGradient
from jdml.custom_step.signature import ProgramSignature
from jdml.custom_step.specs import count_batch_shards, find_step_positions
from jdml.custom_step.step_layout import find_mirrors
from jdml.custom_step.workers.finite_guards import has_agreed_guards
from jdml.runtime.wording import counted, format_bytes
from jdml.sharding.batches.samples import describe_idle_devices
from jdml.sharding.mesh import WORKERS
from jdml.step.build.program import StepProgram
from jdml.step.explain import ExplainedLoss, ReportInputs
from jdml.step.search.compile import CompiledProgram

_NOTABLE_BYTES = 1e8
"""Avoidable copies are logged if they take at least this much memory on a device."""


def describe_step_mesh(signature: ProgramSignature) -> list[str]:
    """Returns the messages on the mesh, its network, and how the user's own axes are read."""
    step = signature.layout.analysis.step
    network = describe_network(step.options, signature.mesh.value)
    return [describe_mesh(signature.mesh), *step.tracer.describe(), *network]


def describe_layout(signature: ProgramSignature) -> list[str]:
    """Returns the other messages of the first phase of planning."""
    lines = []
    if signature.workers:
        workers = counted(signature.mesh.value.shape[WORKERS], "worker")
        lines.append(f"the step runs on each of {workers}; {_describe_batch(signature)}")
        # A method is an Optax transformation that communicates, such as mean_gradients.
        if has_agreed_guards(signature.layout.analysis.trace.jaxpr):
            lines.append(
                "optax.apply_if_finite wraps a method, so the workers compare their tests in every "
                "step, and all skip it if any has a gradient that is not finite"
            )
    lines += signature.layout.notes
    for loss in signature.layout.losses:
        lines += loss.plan.stages.effects  # the messages on its pipeline
    weight_specs = [loss.plan.specs.value for loss in signature.layout.losses]
    if not signature.layout.analysis.step.options.zero:  # ZeRO uses the axis for the state.
        lines += describe_unused_fsdp(signature.mesh, weight_specs)
    lines += _describe_small_evaluation(signature)
    lines += _describe_unplanned_gradients(signature.layout.analysis)
    lines += _describe_avoidable_copies(signature)
    lines += _describe_unused_donation(signature)
    lines += _describe_copied_arguments(signature.layout.analysis)
    lines += _describe_deep_loop(signature)
    return list(dict.fromkeys(lines))


def _describe_small_evaluation(signature: ProgramSignature) -> Iterator[str]:
    """Names the batch of a step without gradients, if it is too small for the devices."""
    analysis = signature.layout.analysis
    if analysis.is_training or signature.workers or not analysis.batch_dims:
        return
    num_shards = count_batch_shards(signature.mesh.value)
    sizes = [analysis.leaves[index].shape[dim] for index, dim in analysis.batch_dims.items()]
    if describe_idle_devices(sizes, num_shards):
        yield f"{analysis.step.name} leaves devices idle; {analysis.describe_examples()}"


def _describe_unplanned_gradients(analysis: StepAnalysis) -> Iterator[str]:
    if analysis.unplanned_lines:
        yield (
            f"the loss at {abridged(analysis.unplanned_lines, 2)} has no batch, or is "
            "differentiated with respect to its examples, so it gets no rematerialization, "
            "gradient accumulation, precision or codec"
        )
    if analysis.plain_gradient_lines:
        reason = "; these need jdml.value_and_grad, outside of vmap and of other gradients"
        if obstacle := analysis.recording_obstacle:
            reason = f", because {obstacle}"
        yield (
            f"the gradient at {abridged(analysis.plain_gradient_lines, 2)} is sharded, but gets no "
            f"fused attention, rematerialization or gradient accumulation{reason}"
        )


def _describe_avoidable_copies(signature: ProgramSignature) -> Iterator[str]:
    """Yields advice on a large state that is not donated, and on large constants."""
    analysis = signature.layout.analysis
    undonated = list_leaves_to_donate(analysis)
    undonated_bytes = count_device_bytes([signature.abstract_leaves[index] for index in undonated])
    if undonated_bytes >= _NOTABLE_BYTES:
        yield describe_donation(analysis, undonated, f"{format_bytes(undonated_bytes)} on a device")

    constants = list(analysis.trace.jaxpr.consts)
    for site in analysis.sites:
        constants += site.loss.jaxpr.consts
    bytes_by_id = {id(constant): getattr(constant, "nbytes", 0) for constant in constants}
    constant_bytes = sum(bytes_by_id.values())
    if constant_bytes >= _NOTABLE_BYTES:
        yield (
            f"the step reads {format_bytes(constant_bytes)} of global or closed-over arrays, which "
            "jdml cannot shard; pass them as arguments"
        )


def _describe_unused_donation(signature: ProgramSignature) -> Iterator[str]:
    step = signature.layout.analysis.step
    infos = step.infos
    # A Ref counts as donated, also if the step only reads it.
    reused_arguments = {infos[i].argument for i in (*signature.donated, *step.pure.ref_leaves)}
    names = {}
    for info in infos:
        if info.is_donated and info.argument not in reused_arguments:
            names[info.argument] = info.path.partition("/")[0]
    if names:
        yield (
            f"donating {abridged(names.values(), 4)} saves no memory; that needs a returned new "
            "value, or for an NNX object an update in place, as with nnx.update"
        )


def _describe_copied_arguments(analysis: StepAnalysis) -> Iterator[str]:
    if names := sorted(analysis.step.pure.copied_arguments):
        yield (
            f"the step returns a tree like {abridged(names, 2)}, so its changes do not reach the "
            "original, as under jax.jit; for nnx.jit's behavior, pass graph=True"
        )


def _describe_deep_loop(signature: ProgramSignature) -> list[str]:
    """Returns the advice to scan for the first loss that needs it, or else for the whole step."""
    analysis = signature.layout.analysis
    mesh = signature.mesh.value
    for site in analysis.sites:
        lines = describe_unrolled_layers(site.loss.jaxpr, mesh, is_loss=True)
        if lines:
            return lines
    return describe_unrolled_layers(analysis.trace.jaxpr, mesh, is_loss=False)


def describe_program(compiled: CompiledProgram[CustomFunction]) -> list[str]:
    """Returns the messages of the second phase: rewrites, memory and the codec."""
    program = compiled.step
    _ = program.traced  # Tracing fills in the reports of the gradients.
    lines = []
    for gradient in program.function.gradients:
        lines += describe_rewrites(gradient.plan)
    lines += _describe_outer_code(program)
    lines += compiled.describe() + _describe_gradients(program.function)
    return list(dict.fromkeys(lines))


def _describe_outer_code(program: StepProgram[CustomFunction]) -> list[str]:
    """Describes the rewrites outside of the losses."""
    lines = _describe_forward_positions(program.function)
    lines += describe_outer_attention(program)
    lines += describe_forward_policy(program.function)
    return lines


def _describe_gradients(function: CustomFunction) -> list[str]:
    """Describes the losses that cannot be split, and the codecs."""
    lines: list[str] = []
    for gradient in function.gradients:
        lines += _describe_gradient(gradient)
        lines += describe_codec(gradient.task, gradient.plan)
    return lines


def _describe_forward_positions(function: CustomFunction) -> list[str]:
    """Describes what ``seq`` shards in a step without a loss, such as a prediction."""
    if function.gradients:
        return []
    positions = find_step_positions(function.signature.layout.analysis, function.mesh)
    if positions is None:
        return []
    return describe_exchanges(positions, [P()] * len(positions.graph.weights), function.mesh)


def describe_outer_attention(program: StepProgram[CustomFunction]) -> list[str]:
    """Describes the large attention outside of the losses, as in an evaluation or a rollout."""
    _ = program.traced  # Tracing fills in the report.
    report = program.function.outer_passes.report
    layout = program.function.signature.layout
    num_devices = layout.mesh.value.size
    has_backward_pass = bool(layout.analysis.plain_gradient_lines)
    lines = []
    for site in (*report.replaced, *report.kept):
        # Without a backward pass, only the scores of one call are in memory at a time.
        if is_large_attention(site._replace(calls=1), num_devices):
            lines.append(site.describe(num_devices, has_backward_pass=has_backward_pass))
    return lines


def describe_forward_policy(function: CustomFunction) -> list[str]:
    """Describes a step without gradients: its copy of the weights, and how it saves memory."""
    analysis = function.signature.layout.analysis
    if analysis.is_training:
        return []
    policy = function.policy
    lines = list(_describe_copy(function.signature))
    if policy.accumulate > 1:
        batch_size = function.signature.forward_batch_size
        lines.append(
            f"{analysis.step.name} takes {batch_size} examples in {policy.accumulate} "
            "micro-batches, with the same result"
        )
    if policy.num_chunks > 1:
        lines.append(
            f"{analysis.step.name} computes huge arrays in up to {policy.num_chunks} chunks"
        )
    return lines


def _describe_copy(signature: ProgramSignature) -> Iterator[str]:
    copy = signature.copy
    if copy is None or not copy.computed:
        return
    line = (
        f"{signature.layout.analysis.step.name} reads a copy of the weights, with "
        f"{format_bytes(copy.num_bytes)} on a device; it is made "
    )
    line += "once for each version of the weights" if copy.is_kept else "in each call"
    if copy.seconds is not None:
        line += f", in an estimated {format_time(copy.seconds)}"
    yield line


def _describe_gradient(gradient: PlannedGradient) -> Iterator[str]:
    """Yields messages on a loss that cannot be split, and on the compression of its gradient."""
    loss = f"the loss at {gradient.task.site.line}"
    report = gradient.loss_gradient.split_report
    if report and not report.is_exact:
        yield f"{loss} runs on the whole batch, because {report.reason}"
    if gradient.uses_codec:
        line = f"the all-reduce over {WORKERS!r} uses {format_codec(gradient.task.options.codec)}"
        if gradient.uncompressed:
            line += f", except for {abridged(gradient.uncompressed.values(), 4)}"
        yield line
    if gradient.share_summed_before_codec >= 0.01:
        yield (
            f"{gradient.share_summed_before_codec:.0%} of the gradient of {loss} is also summed "
            "without the codec, because it is not provably a sum over the examples"
        )


def describe_for_report(compiled: CompiledProgram[CustomFunction]) -> ReportInputs:
    """Returns what ``explain`` needs to know about a step."""
    program = compiled.step
    _ = program.traced  # Tracing fills in the reports of the gradients.
    function = program.function
    signature = function.signature
    analysis = signature.layout.analysis
    lines = describe_step_mesh(signature) + describe_layout(signature)
    # The line on the workers names the batch, and so does one on too few examples.
    if not signature.workers and not any("the examples are" in line for line in lines):
        lines.append(_describe_batch(signature))
    if function.gradients and (outer_layers := signature.layout.merged.describe_outer_layers()):
        lines.append(outer_layers)
    mirrors = find_mirrors(analysis)
    lines += _describe_mirrors(signature, mirrors)
    if function.gradients and not analysis.params:
        lines.append("the step creates its own weights, so only its losses are planned and sharded")
    weights = sorted(analysis.weights - mirrors.keys())
    copy = signature.copy
    return ReportInputs(
        program=compiled,
        num_examples=_count_examples(signature),
        losses=list(_iter_explained_losses(function)),
        layout_lines=lines,
        execution_lines=_describe_outer_code(program) + _describe_gradients(function),
        weights=_explain_weights(signature, weights),
        has_gradients=analysis.is_training,
        copy_seconds=copy.seconds if copy and not copy.is_kept else 0.0,
    )


def _describe_mirrors(signature: ProgramSignature, mirrors: dict[int, int]) -> list[str]:
    """Compares the shardings with which the mirrors and their parameters enter the program."""
    if not mirrors:
        return []
    layout = signature.layout
    differing = []
    for index, param in mirrors.items():
        spec = layout.specs[index]
        sharding = NamedSharding(layout.mesh.value, spec)
        rank = len(layout.analysis.leaves[index].shape)
        if not sharding.is_equivalent_to(sharding.update(spec=layout.specs[param]), rank):
            differing.append(f"{layout.analysis.step.infos[index].path!r} has {spec}")
    omitted = "the table omits the weights' moments and EMAs"
    if differing:
        return [f"{omitted}, which have other specs: {abridged(differing, 2)}"]
    return [f"{omitted}, which are sharded like the weights"]


def _count_examples(signature: ProgramSignature) -> int | None:
    """Returns the size of the largest global batch, or None if the step's work is not one batch."""
    analysis = signature.layout.analysis
    dims = signature.batch_dims
    if not dims:  # The step may draw its examples.
        num_workers = signature.mesh.value.shape[WORKERS] if signature.workers else 1
        return num_workers * analysis.batch_size if analysis.batch_size > 1 else None
    if any(dims.values()) and any(site.is_in_loop for site in analysis.sites):
        return None  # The loop may run over a leading dim of several batches.
    return max(signature.types[index].shape[dim] for index, dim in dims.items())


def _iter_explained_losses(function: CustomFunction) -> Iterator[ExplainedLoss]:
    analysis = function.signature.layout.analysis
    used = find_used_gradients(analysis.trace.jaxpr)
    scope = "on each worker, " if function.signature.workers else ""
    for site, gradient in zip(analysis.sites, function.gradients, strict=True):
        exact = gradient.loss_gradient.exact_gradients  # those that bypass the codec
        yield ExplainedLoss(
            f"{scope}the loss at {site.line}",
            gradient.task,
            gradient.plan,
            trained=[site.loss.jaxpr.in_avals[position] for position in used[site.loss]],
            batch_sizes=site.format_batch_sizes(),
            shared_gradient=gradient.loss_gradient if gradient.uses_codec else None,
            exact_paths=[site.loss.paths[int(index)] for index in exact],
        )


def _describe_batch(signature: ProgramSignature) -> str:
    if not signature.batch_dims:
        return "no argument has examples"
    names = []
    for index, dim in sorted(signature.batch_dims.items()):
        path = signature.layout.analysis.step.infos[index].path
        names.append(f"dim {dim} of {path!r}" if dim else repr(path))
    return f"the examples are in {abridged(names, 8)}"


def _explain_weights(signature: ProgramSignature, listed: Sequence[int]) -> Explanation:
    """Returns the table of specs for the leaves with these indices."""
    layout = signature.layout
    analysis = layout.analysis
    # A step that reads a copy leaves the weights themselves on their own mesh.
    resting = signature.copy.resting if signature.copy else {}
    mesh = signature.copy.home if signature.copy else layout.mesh.value
    specs = collections.OrderedDict()  # JAX would sort the keys of a plain dict.
    for index in listed:
        spec = resting[index].sharding.spec if index in resting else layout.specs[index]
        specs[analysis.step.infos[index].path] = spec
    # This graph is the whole step's, in which inference may differ from that in a loss.
    graph = analysis.build_marked_graph(listed)
    origin = "given, or planned for a loss" if analysis.is_training else "given"
    table = explain_graph(graph, specs, mesh, specs, origin=origin)
    if resting:
        rows = (row._replace(reason="stays here") for row in table.rows)
        table = dataclasses.replace(table, rows=tuple(rows), notes=())
    # Its lower bounds on the traffic assume one loss that trains all of these weights.
    return dataclasses.replace(table, floor_bytes={})
