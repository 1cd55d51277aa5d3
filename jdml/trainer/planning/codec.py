"""Chooses the collectives with which FSDP gathers weights and reduces gradients.

By default XLA inserts them. With ``Trainer(fsdp_codec=...)``, jdml inserts its own collectives,
which compress their values (to int8, for example), and the planned mesh and specs favor FSDP.
Between CPU processes, jdml's collectives are also used without compression, since they are faster.
"""

import dataclasses

import jax
import numpy as np
from jax.sharding import Mesh

from jdml._checks import abridged
from jdml._typing import PyTree
from jdml.communicate.fsdp import fsdp_request
from jdml.plan.step_plan import Decision, StepPlan
from jdml.runtime.warn import warn_once_per_job
from jdml.runtime.wording import without_defaults
from jdml.sharding import infer_specs
from jdml.sharding.divisibility import entry_to_axes
from jdml.sharding.explicit import get_array_spec
from jdml.sharding.paths import leaves_with_paths
from jdml.sharding.platforms import platform
from jdml.sharding.quantized.marks import QuantizationRequest, mark_p
from jdml.tracing.walk import walk_equations
from jdml.train.step.assembly import WORKERS
from jdml.trainer.compilation.step import BuiltStep, build_step
from jdml.trainer.planning.mesh import build_mesh, format_mesh
from jdml.trainer.task.loss_task import LossTask
from jdml.trainer.task.task import Task

MIN_SIZE = 2**12
"""With a codec, FSDP shards weights that have at least this many elements.

The threshold is low because the exact all-reduce of a replicated weight's gradient sends up to four
times the bytes of a gather and a reduction in int8.
"""


def mesh_for_codec(task: LossTask, planned: Decision[Mesh]) -> Decision[Mesh]:
    """Moves devices from ``data`` to ``fsdp`` if there is a codec; ``data`` still spans slices."""
    if task.options.fsdp_codec is None or task.has_workers:
        return planned
    mesh = planned.value
    devices = sorted(mesh.devices.flat, key=lambda device: device.id)
    slices = {getattr(x, "slice_index", 0) for x in devices if x.platform == "tpu"}
    num_slices = max(len(slices), 1)
    if mesh.shape[WORKERS] <= num_slices:
        return planned
    mesh = build_mesh({**mesh.shape, WORKERS: num_slices, "fsdp": -1}, devices)
    return Decision(mesh, "jdml", "FSDP in place of data parallelism, for fsdp_codec")


def specs_for_codec(task: LossTask, mesh: Mesh) -> PyTree:
    """Infers specs that also shard small weights."""
    keywords = task.loss_keywords
    return infer_specs(task.loss, task.params, task.batch, mesh, min_size=MIN_SIZE, **keywords)


def choose_exchange(task: Task, plan: StepPlan) -> Decision[QuantizationRequest | None]:
    """Chooses FSDP's collectives for the plan's mesh and specs; a value of None means XLA's.

    Raises:
      ValueError: the task already has a codec, or FSDP shards no weight over several devices.
    """
    mesh, codec = plan.mesh.value, task.options.fsdp_codec
    if codec is None:
        return _choose_exact_exchange(task, plan)
    if _has_user_codec(task):
        raise ValueError(
            "Trainer: the rules or the loss have a codec already; leave out fsdp_codec=."
        )
    if mesh.size == 1:  # the same program should also run on a laptop
        line = "fsdp_codec is unused, because one device sends nothing"
        warn_once_per_job(f"Trainer: {line}.")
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
        f"{without_defaults(codec)}, which hold {share:.1%} of the parameters"
    )
    if exact := [
        weights[i][0] for i in _find_sharded_weights(task, built.plan) if i not in gathered
    ]:
        line += f"; sharded but exact, as no matmul gathers them: {abridged(exact, 4)}"
    return built.with_explanations(fsdp_exchange=dataclasses.replace(exchange, effects=(line,)))


def exact_request() -> QuantizationRequest:
    """Returns a request for jdml's FSDP collectives without compression."""
    return dataclasses.replace(fsdp_request("fsdp", None, None), is_optional=True)


def _choose_exact_exchange(task: Task, plan: StepPlan) -> Decision[QuantizationRequest | None]:
    """Chooses jdml's uncompressed collectives if FSDP spans CPU processes, and otherwise XLA's.

    XLA sums a gradient with an all-reduce, which sends twice the bytes of jdml's all-to-all.
    """
    mesh, by_compiler = plan.mesh.value, Decision(None, "jdml")
    if platform(mesh) != "cpu" or "fsdp" not in mesh.shape or mesh.shape.get("stage", 1) > 1:
        return by_compiler
    processes = np.vectorize(lambda device: device.process_index)(mesh.devices)
    # FSDP spans processes only if the process index varies along its axis.
    if not np.ptp(processes, axis=mesh.axis_names.index("fsdp")).any():
        return by_compiler
    # A private step sums its gradients itself, and the collectives would sum float64 in float32.
    if task.options.privacy is not None or jax.config.values["jax_enable_x64"]:
        return by_compiler
    if _has_user_codec(task) or not _find_sharded_weights(task, plan):
        return by_compiler
    line = "FSDP spans CPU processes, so it sums gradients by an all-to-all, not by an all-reduce"
    return Decision(exact_request(), "jdml", effects=(line,))


def _has_user_codec(task: Task) -> bool:
    """Checks whether the user has called ``compress_fsdp`` or ``quantize_fsdp``."""
    rules = task.options.rules
    is_marked = any(equation.primitive is mark_p for equation in walk_equations(task.jaxpr))
    return is_marked or (rules is not None and rules.fsdp_codec is not None)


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
