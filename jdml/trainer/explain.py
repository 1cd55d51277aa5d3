"""Builds the report of ``Trainer.explain`` and the loss plot of ``Trainer.fit``.

The report lists the decisions in the step's plan (mesh, rewrites, memory policy), the communication
between workers, and the sharding of each weight.
"""

from collections.abc import Callable
from pathlib import Path

import jax

from jdml._checks import abridged
from jdml.communicate.exchange import has_masks
from jdml.compiler.costs.schedule.estimate import can_estimate
from jdml.compiler.gradient_passes.auto_sharding.explain import explain_specs
from jdml.compiler.reports.compiled_step import COMPILING_MESSAGE, describe_compiled_step
from jdml.compiler.reports.report import Report, describe_compiler_options, describe_setup
from jdml.runtime.wording import format_bytes
from jdml.sharding.constrain import remove_spec_axes
from jdml.sharding.mesh import WORKERS
from jdml.sharding.multihost.arrays import spans_all_processes
from jdml.sharding.platforms import first_device
from jdml.sharding.programs.unreadable import describe_if_readable
from jdml.step.workers.traffic import measure_worker_traffic
from jdml.train import RunResult
from jdml.train.monitor.log_rows import summarize
from jdml.train.monitor.report import plot_runs
from jdml.train.running.result import get_lazy_rows
from jdml.trainer.compilation.step import BuiltStep
from jdml.trainer.plan_messages import describe_layout, describe_step
from jdml.trainer.planning.one_message import describe_one_message
from jdml.trainer.state.lineage import best_record

_MAX_PLOTTED_METRICS = 4
"""The maximum number of metrics that get a panel below the loss."""


def explain(planned: BuiltStep, log: Callable[[str], None]) -> Report:
    """Returns the report for a fully planned step."""
    task, plan = planned.task, planned.plan
    details = [] if task.has_workers else ["the optimizer gets the gradient of the whole batch"]
    details += _describe_worker_traffic(planned) if planned.num_sharing_workers > 1 else []
    details += describe_one_message(planned)
    total = sum(x.size for x in jax.tree.leaves(task.params))
    trained = sum(x.size for x in jax.tree.leaves(task.trained))
    details.append(f"{trained:,} of {total:,} parameters are trained")
    if has_masks(planned.abstract.opt_state):
        details[-1] += ", minus any that the optimizer's masks freeze"
    details += describe_compiler_options(planned.step.compiler_options, planned.mesh)
    specs = plan.specs.value
    if plan.stages.value is not None:
        specs = jax.tree.map(lambda spec: remove_spec_axes(spec, frozenset({"stage"})), specs)
        details.append(
            "the table counts all layers, as without stages; a device has only its share"
        )
    table = explain_specs(
        task.loss, task.params, task.batch, planned.mesh, specs, **task.loss_keywords
    )
    lines = (*describe_layout(planned), *details, *describe_step(plan))
    setup = describe_setup(planned.lower, planned.step.compiler_options, planned.mesh)
    return Report((*lines, *_describe_schedule(planned, log)), table, setup)


def _describe_schedule(planned: BuiltStep, log: Callable[[str], None]) -> list[str]:
    """Describes the overlap and the estimated step time, for which it compiles the step."""
    mesh, options = planned.mesh, planned.task.options
    is_compiled = planned.num_sharing_workers > 1 and options.has_attached_devices
    # GPUs autotune together, so a process that explains alone would wait for the others.
    if spans_all_processes(mesh) and not is_compiled:
        if not can_estimate(first_device(mesh)):
            return []
        arguments = "trainer.lower().compile()"
        if options.bandwidth is not None:
            arguments += f", jdml.plan.topology_of(bandwidth={options.bandwidth})"
        return [
            "for the estimated step time, call "
            f"jdml.plan.estimate_step_time({arguments}) in every process"
        ]

    def compile_step() -> jax.stages.Compiled:
        if not is_compiled:
            log(COMPILING_MESSAGE)
        return planned.lower().compile()

    xla_options = planned.step.compiler_options
    losses = [(planned.task, planned.plan)]
    return describe_compiled_step(compile_step, mesh, options, xla_options, losses)


def _describe_worker_traffic(planned: BuiltStep) -> list[str]:
    """Describes what workers with a shared loss send, including gradients that bypass the codec."""
    lowered, lines = planned.lower(), []
    if exact := planned.step.program.loss.exact_gradients:
        lines.append(
            f"the workers sum the gradients of {abridged(exact, 8)} exactly, wholly or in part, "
            "before the optimizer and its codec get them"
        )
    # Compiling for devices that are not attached may take minutes, or may be impossible.
    if planned.task.options.has_attached_devices:
        planned.xla_options.check_hosts("Trainer", planned.lower)
        lines += describe_if_readable(
            "what a step sends", lambda: [_describe_sent_bytes(lowered.compile(), planned)]
        )
    return lines


def _describe_sent_bytes(compiled: jax.stages.Compiled, planned: BuiltStep) -> str:
    sent = measure_worker_traffic(compiled, planned.step.program.loss)
    line = (
        f"in a step, a device sends up to {format_bytes(sent.chain_bytes)} over {WORKERS!r} "
        "for the optimizer"
    )
    if sent.loss_bytes:
        line += (
            f", and about {format_bytes(sent.loss_bytes)} for the loss: its statistics, "
            "metrics, gathered samples and exact gradients"
        )
    return line


def plot_losses(result: RunResult, folder: Path) -> None:
    """Writes ``loss.png``: the loss, the metric of ``best=``, and other validation metrics."""
    rows = summarize(get_lazy_rows(result)).outline
    if not rows:
        return
    last_values = {name: x for record in rows for name, x in record.items() if x is not None}
    names = [
        *(best_record(folder).get("metrics") or ()),
        *(x for x in last_values if x.startswith("val_")),
    ]
    scalars = [x for x in dict.fromkeys(names) if isinstance(last_values.get(x), int | float)]
    plot_runs(
        {"": rows},
        folder / "loss.png",
        unit="",
        title=folder.name,
        saved_steps={"": result.step},
        metrics=[x for x in scalars if x != "val_loss"][:_MAX_PLOTTED_METRICS],
    )
