"""Estimates the memory of a training command, and chooses the mesh for ``--mesh.auto``.

Both use the analytical decoder cost model in ``jdml.plan.decoder``, so nothing is compiled.
"""

import dataclasses
from collections.abc import Sequence
from typing import Any, NamedTuple

from jdml import plan
from jdml.compiler.costs.algorithm import parse_algorithm
from jdml.compiler.costs.chips.device_memory import MemoryBudget
from jdml.compiler.costs.chips.topology import warn_of_unused_bandwidth
from jdml.compiler.costs.search.mesh import MeshPreference, PredictedMeshes, search_mesh
from jdml.plan.decoder.layers import count_kv_shards
from jdml.plan.decoder.layouts import enumerate_axis_sizes
from jdml.plan.decoder.memory import predict_generation, predict_memory
from jdml.plan.decoder.prediction import predict_step
from jdml.plan.decoder.sharding import has_equal_stages
from jdml.plan.decoder.step import ChipStep
from jdml.recipes.layout.sizes import Workload, multiple_of, with_micro_batches, with_pipeline
from jdml.runtime.wording import format_bytes


class MemoryEstimate(NamedTuple):
    """Estimated bytes per device.

    Attributes:
      training: During a training step. Loading, evaluation, checkpointing and export need less.
      fixed: The part of that which parameters, gradients and optimizer state take.
      samples: While generating one sequence of sample text; 0 if the run generates none.
    """

    training: float
    fixed: float
    samples: float


class NoMeshFitsError(ValueError):
    """The memory is too small for every mesh."""


def fastest_mesh(work: Workload, devices: Sequence[Any], room: MemoryBudget) -> plan.Layout:
    """Returns the fastest mesh that fits the memory budget ``room``.

    Meshes that also fit sample generation are preferred. Every process makes this choice.

    Raises:
      ValueError: no mesh divides the model and the batch, or none fits.
    """

    def predict(sizes: plan.Layout) -> plan.Prediction:
        step = _micro_step(work, sizes, devices)
        memory = _training_memory(work, step)
        return dataclasses.replace(predict_step(step), memory=memory, capacity=int(room.usable))

    if work.options.mesh.bandwidth is not None:
        warn_of_unused_bandwidth("--mesh.bandwidth", work.topology(devices))
    possible = _possible(work, len(devices))
    with_samples = [x for x in possible if estimate(work, x, devices).samples <= room.usable]
    cost_models = (PredictedMeshes(meshes, predict) for meshes in (with_samples, possible))
    result = search_mesh(cost_models, MeshPreference())
    if result.best is None:
        least = result.smallest
        raise NoMeshFitsError(
            f"--mesh.auto: no mesh of {len(devices)} devices fits; {least.layout.mesh} needs the "
            f"least, {format_bytes(least.memory.total)} of a device's {format_bytes(room.usable)}; "
            f"{remedy(work, least.layout, devices, room)}."
        )
    return result.best.layout


def estimate(work: Workload, sizes: plan.Layout, devices: Sequence[Any]) -> MemoryEstimate:
    """The memory of a run on a mesh of these sizes."""
    step, options = _micro_step(work, sizes, devices), work.options
    memory = _training_memory(work, step)
    samples = 0.0
    if getattr(options, options.samples_option, 0):
        samples = predict_generation(step.config, sizes, work.seq_len, work.frozen_dtype)
    fixed = memory.parameters + memory.gradients + memory.optimiser
    return MemoryEstimate(memory.total, fixed, samples)


def _training_memory(work: Workload, step: ChipStep) -> plan.Memory:
    memory = predict_memory(step, rank=int(work.adapters), frozen_dtype=work.frozen_dtype)
    # Accumulation keeps the sum of the gradients beside those of a micro-batch.
    summed = memory.gradients if work.options.accumulate > 1 else 0
    return dataclasses.replace(memory, temporaries=memory.temporaries + summed)


def remedy(work: Workload, sizes: plan.Layout, devices: Sequence[Any], room: MemoryBudget) -> str:
    """Returns advice for an error message: the options that would reduce memory further."""
    options = work.options
    # The largest factor by which --accumulate can still grow.
    max_split = work.batch // multiple_of(sizes, work.options)
    # The sum of the micro-batches' gradients can take more memory than their activations save.
    finest = dataclasses.replace(options, accumulate=max_split * options.accumulate)
    finest_bytes = estimate(dataclasses.replace(work, options=finest), sizes, devices).training
    current = estimate(work, sizes, devices)
    # Maps each suggestion to whether it applies.
    helps: dict[str, object] = {
        "a larger --accumulate": finest_bytes < current.training,
        f"--{options.remat_option} full": work.shape.recomputes != "full",
        "a smaller --batch": max_split > 1 and finest_bytes >= current.training,
        "a smaller --seq-len": True,
    }
    if current.fixed > room.usable:
        helps = {"a smaller model": True}  # fewer activations cannot be enough
    helps |= {
        "adapters (--rank 8)": not work.adapters and options.offers_adapters,
        "--frozen-dtype nf4": work.adapters and work.frozen_dtype != "nf4",
        f"--mesh.fsdp {sizes.data * sizes.fsdp}": sizes.data > 1,
    }
    return f"use {', '.join(name for name, applies in helps.items() if applies)}, or more devices"


def _possible(work: Workload, num_devices: int) -> list[plan.Layout]:
    """Returns the meshes that match the user's axis sizes and can shard the model and batch."""
    given = work.options.mesh.fixed
    meshes = [
        with_pipeline(sizes, work.options)
        for sizes in enumerate_axis_sizes(work.shape, num_devices, work.options.pipeline.schedule)
        if given.items() <= sizes.items()
    ]
    possible = [sizes for sizes in meshes if work.refusal(sizes) is None]
    if "model" not in given:  # replicated key and value heads cost memory, matmuls and bytes
        possible = [x for x in possible if count_kv_shards(work.shape, x.model) == x.model]
    # The cost model omits the traffic that moves trained layers to unequal stages.
    if "stage" not in given:
        possible = [x for x in possible if x.stage == 1 or has_equal_stages(work.shape, x)]
    if not possible:
        kept = " with " + " × ".join(f"{a}={n}" for a, n in given.items()) if given else ""
        example = f" For {meshes[0].mesh}: {work.refusal(meshes[0])}" if meshes else ""
        raise ValueError(
            f"--mesh.auto: no mesh of {num_devices} devices{kept} divides the model and the "
            f"batch.{example}"
        )
    return [with_micro_batches(sizes, work.options, work.batch) for sizes in possible]


def _micro_step(work: Workload, sizes: plan.Layout, devices: Sequence[Any]) -> ChipStep:
    """The planner's step for one of the micro-batches of ``--accumulate``."""
    shape = dataclasses.replace(work.shape, **work.changes(sizes))
    # The cost model shards the vocabulary evenly, so round it up.
    shape = dataclasses.replace(
        shape, vocab_size=shape.vocab_size + -shape.vocab_size % sizes.model
    )
    batch = work.batch // work.options.accumulate
    algorithm = parse_algorithm(work.options.planned_algorithm)
    return ChipStep(shape, work.topology(devices), sizes, batch, work.seq_len, algorithm)
