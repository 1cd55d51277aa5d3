"""``--mesh.auto``: the mesh with the shortest predicted step among those that fit in memory."""

import dataclasses
import math
import os
from collections.abc import Sequence
from typing import Any

import jax
import numpy as np
from jax.experimental import multihost_utils

from jdml import plan
from jdml.plan.candidates import axis_sizes
from jdml.plan.hardware import CHIPS, Chip, chip_of
from jdml.plan.layout import AXES
from jdml.plan.roofline import predict_step
from jdml.recipes.layout.options import MeshConfig
from jdml.recipes.layout.refusals import Job
from jdml.recipes.layout.sizes import with_micro_batches, with_pipeline

FROZEN_BYTES = {"float32": 4.0, "bfloat16": 2.0, "int8": 1.0, "nf4": 0.5625}
"""Bytes of a frozen weight of a layer; NF4 has a float32 scale for every 64."""


def plan_sizes(job: Job, devices: Sequence[Any]) -> plan.Layout:
    """The planner's choice; every process makes the same.

    Raises:
      ValueError: no mesh divides the model and the batch, or none fits.
    """
    topology = _topology(job, devices)
    predicted = [_predict(job, topology, sizes) for sizes in _possible(job, len(devices))]
    fitting = [one for one in predicted if _needed(job, one) <= one.capacity]
    if not fitting:
        least = min(predicted, key=lambda one: _needed(job, one))
        narrow = ", --frozen-dtype nf4" * (job.adapters and job.frozen_dtype != "nf4")
        raise ValueError(
            f"--mesh.auto: no mesh of {len(devices)} devices fits; {least.layout.mesh} needs the "
            f"least, {_needed(job, least) / 1e9:.3g} GB of a device's {least.capacity / 1e9:.3g} "
            f"GB. Use a larger --accumulate, a smaller --seq-len{narrow}, or more devices."
        )
    return min(fitting, key=lambda one: (one.seconds, -one.layout.data)).layout


def _possible(job: Job, num_devices: int) -> list[plan.Layout]:
    """The meshes that have the sizes that were given, and divide model and batch."""
    mesh, usual = job.options.mesh, MeshConfig()
    given = {a: n for a in AXES if (n := getattr(mesh, a)) > 0 and n != getattr(usual, a)}
    meshes = [
        with_pipeline(sizes, job.options)
        for sizes in axis_sizes(job.shape, num_devices, job.options.pipeline.schedule)
        if given.items() <= sizes.items()
    ]
    possible = [sizes for sizes in meshes if job.refusal(sizes) is None]
    if not possible:
        kept = " with " + " × ".join(f"{a}={n}" for a, n in given.items()) if given else ""
        example = f" For {meshes[0].mesh}: {job.refusal(meshes[0])}" if meshes else ""
        raise ValueError(
            f"--mesh.auto: no mesh of {num_devices} devices{kept} divides the model and the "
            f"batch.{example}"
        )
    return [with_micro_batches(sizes, job.options, job.batch) for sizes in possible]


def _predict(job: Job, topology: plan.Topology, sizes: plan.Layout) -> plan.Prediction:
    """The prediction for one of the micro-batches of ``--accumulate``."""
    shape = dataclasses.replace(job.shape, **job.changes(sizes))
    # The formulas divide the vocabulary, so it is rounded up.
    shape = dataclasses.replace(
        shape, vocab_size=shape.vocab_size + -shape.vocab_size % sizes.model
    )
    batch = job.batch // job.options.accumulate
    return predict_step(shape, topology, sizes, batch, job.seq_len, plan.parse_algorithm("int8"))


def _needed(job: Job, prediction: plan.Prediction) -> float:
    """Bytes on a device. Adapters, with their gradients and moments, are counted as nothing."""
    memory, shape = prediction.memory, job.shape
    if not job.adapters:
        return memory.total + memory.gradients * (job.options.accumulate > 1)
    layers = shape.num_layers * shape.num_layer_params / shape.num_params
    width = FROZEN_BYTES[job.frozen_dtype]
    frozen = memory.parameters / 4 * (layers * width + (1 - layers) * max(width, 2))
    # The temporaries of the formulas include the layers' weights in the compute dtype, which narrow
    # weights reach only one layer at a time.
    copy = memory.parameters / 2 * layers if width < 4 and shape.dtype != "float32" else 0
    return frozen + memory.activations + max(memory.temporaries - copy, 0)


def _topology(job: Job, devices: Sequence[Any]) -> plan.Topology:
    """The devices for the planner; unknown ones get the speeds of a GPU on PCIe."""
    known = chip_of(devices[0].device_kind)
    memory = int((job.options.mesh.memory or 0) * 1e9) or _memory(devices, known)
    chip = dataclasses.replace(known or CHIPS["h100_pcie"], memory=memory)
    per_slice = len(devices) // job.num_slices
    if not chip.dims:
        group = per_slice if job.num_slices > 1 else chip.group
        return plan.Topology(dataclasses.replace(chip, group=group), (len(devices),))
    torus = tuple(len({device.coords[dim] for device in devices}) for dim in range(chip.dims))
    return plan.Topology(
        chip, torus if math.prod(torus) == per_slice else (per_slice,), job.num_slices
    )


def _memory(devices: Sequence[Any], known: Chip | None) -> int:
    """Bytes of a device: as it reports, or as in the table; CPUs share the memory of their host."""
    local = [device for device in jax.local_devices() if device in devices]
    stats = local[0].memory_stats() if local else None
    if stats and "bytes_limit" in stats:
        memory = stats["bytes_limit"]
    elif known:
        memory = known.memory
    else:
        memory = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") // max(len(local), 1)
    if jax.process_count() == 1:
        return memory
    # All processes must choose the same mesh. In mebibytes, the memory fits in an int32.
    return int(multihost_utils.process_allgather(np.int32(memory >> 20)).min()) << 20
