"""Validates ``Trainer(fsdp_codec=...)`` against the plan, and reports which weights it sends."""

import dataclasses

from jdml._checks import abridged
from jdml.communicate.codecs.names import format_codec
from jdml.communicate.fsdp import fsdp_request
from jdml.compiler.planning.fsdp_exchange import (
    MIN_SIZE,
    choose_exact_exchange,
    has_user_codec,
)
from jdml.compiler.planning.mesh import format_mesh
from jdml.compiler.step_plan import Decision, StepPlan
from jdml.runtime.warn import warn_once_per_job
from jdml.runtime.warning_categories import NoEffectWarning
from jdml.sharding.mesh import WORKERS
from jdml.sharding.operations.gathered import QuantizationRequest
from jdml.sharding.paths import leaves_with_paths
from jdml.sharding.trees.divisibility import entry_to_axes
from jdml.sharding.user_mesh.explicit import get_array_spec
from jdml.trainer.compilation.step import BuiltStep, build_step
from jdml.trainer.task.task import Task


def choose_exchange(task: Task, plan: StepPlan) -> Decision[QuantizationRequest | None]:
    """Chooses FSDP's collectives for the plan's mesh and specs; a value of None means XLA's.

    Raises:
      ValueError: the task already has a codec, or FSDP shards no weight over several devices.
    """
    mesh, codec = plan.mesh.value, task.options.fsdp_codec
    if codec is None:
        exact = choose_exact_exchange(task, mesh)
        if exact.value is not None and _find_sharded_weights(task, plan):
            return exact
        return Decision(None, "jdml")
    if has_user_codec(task):
        raise ValueError(
            "Trainer: the rules or the loss have a codec already; leave out fsdp_codec=."
        )
    if mesh.size == 1:  # the same program should also run on a laptop
        line = "fsdp_codec is unused, because one device sends nothing"
        warn_once_per_job(f"Trainer: {line}.", NoEffectWarning)
        return Decision(None, "user", effects=(line,))
    if mesh.shape.get("fsdp", 1) == 1:
        sizes = {WORKERS: 2, "fsdp": -1} if task.has_workers else {"fsdp": -1}
        raise ValueError(
            f"Trainer: fsdp_codec= needs an axis 'fsdp' of several devices, but the mesh is "
            f"{format_mesh(mesh)}. Pass one such as mesh={sizes}, or leave the codec out."
        )
    if not _find_sharded_weights(task, plan):
        raise ValueError(
            "Trainer: fsdp_codec= has nothing to send, because no weight is sharded over "
            f"'fsdp'. By default a weight needs at least {MIN_SIZE:,} elements, and a dim "
            f"that {mesh.shape['fsdp']} divides. Pass other specs=, or leave the codec out."
        )
    return Decision(fsdp_request("fsdp", codec, codec), "user")


def with_codec_report(built: BuiltStep) -> BuiltStep:
    """Adds a message to the step's plan on which weights are sent through the user's codec."""
    exchange, task = built.plan.fsdp_exchange, built.task
    codec = task.options.fsdp_codec
    if exchange.chosen_by == "jdml" or exchange.value is None:
        return built
    built.lower()  # Tracing fills in ``built.gathered``. The step reuses this trace.
    weights, gathered = leaves_with_paths(task.params), built.gathered
    share = sum(weights[i][1].size for i in gathered) / sum(x.size for _, x in weights)
    line = (
        f"FSDP sends {len(gathered)} of {len(weights)} weights through "
        f"{format_codec(codec)}; they hold {share:.1%} of the parameters"
    )
    if exact := [
        weights[i][0] for i in _find_sharded_weights(task, built.plan) if i not in gathered
    ]:
        line += f"; sharded but exact, as no matmul gathers them: {abridged(exact, 4)}"
    return built.with_explanations(fsdp_exchange=dataclasses.replace(exchange, effects=(line,)))


def _find_sharded_weights(task: Task, plan: StepPlan) -> list[int]:
    """Returns the leaf indices of the weights that are sharded over ``fsdp``."""
    specs = dict(leaves_with_paths(plan.specs.value))
    if task.options.zero == 3:  # ZeRO-3 shards the weights further than the plan's specs do.
        stored = leaves_with_paths(build_step(task, plan).abstract.params)
        specs |= {path: get_array_spec(x) for path, x in stored}
    return [
        index
        for index, (path, _) in enumerate(leaves_with_paths(task.params))
        if any("fsdp" in entry_to_axes(entry) for entry in specs[path])
    ]
