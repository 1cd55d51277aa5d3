"""Chooses a job's mesh, and the memory policy from which the planner starts.

A memory policy is a number of micro-batches with a remat setting. A new run starts from the user's
options, and a stopped run from the policy in its checkpoint. Nothing is compiled here;
``preflight/memory_plan.py`` later changes the policy if the step does not fit.
"""

import contextlib
import dataclasses
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from jdml.compiler.costs.layout import AXES
from jdml.models import TransformerConfig
from jdml.recipes.job.options import JobOptions
from jdml.recipes.layout.automatic import NoMeshFitsError
from jdml.recipes.layout.layout import DecoderPolicy, DeviceLayout, choose_layout
from jdml.recipes.layout.options import MeshConfig
from jdml.recipes.layout.sizes import batch_multiple
from jdml.recipes.parse.unset import as_given
from jdml.recipes.resolve.resolver import ConfigResolver
from jdml.recipes.resolve.run_metadata import newest_record
from jdml.recipes.resolve.saved_mesh import depends_on_workers, list_saved_meshes
from jdml.sharding.mesh import WORKERS
from jdml.train.saving.folder import absolute
from jdml.train.saving.saved_mesh import read_saved_mesh


def choose_device_layout[OptionsT: JobOptions](
    resolver: ConfigResolver[OptionsT],
    model_config: TransformerConfig,
    devices: Sequence[Any],
    seq_len: int,
    folder: Path,
) -> DeviceLayout:
    """Returns the layout for the run in ``folder``, and fills in ``--accumulate`` and remat."""
    options = resolver.options
    policies = _list_policies(resolver, model_config, devices)

    def lay_out_with(mesh: MeshConfig, policy: DecoderPolicy) -> DeviceLayout:
        assert options.batch is not None
        return choose_layout(
            dataclasses.replace(options, mesh=mesh, accumulate=policy.accumulate),
            dataclasses.replace(model_config, remat=policy.remat),
            options.batch,
            seq_len,
            adapters=options.adapter_rank,
            frozen_dtype=options.frozen_dtype,
            devices=devices,
        )

    def lay_out(mesh: MeshConfig) -> DeviceLayout:
        # Given sizes take the first policy. --mesh.auto takes the first for which it finds a mesh.
        for policy in policies[:-1]:
            with contextlib.suppress(NoMeshFitsError):
                return lay_out_with(mesh, policy)
        return lay_out_with(mesh, policies[-1])

    saved_sizes = read_saved_mesh(absolute(folder / "checkpoints")).sizes
    layout = _prefer_saved_mesh(lay_out, saved_sizes, options, len(devices))
    layout = dataclasses.replace(layout, memory_policies=policies)
    sizes = layout.mesh.shape
    if saved_sizes and all(saved_sizes.get(axis, 1) == sizes.get(axis, 1) for axis in AXES):
        layout = _keep_saved_policy(layout, newest_record(folder).get("config") or {})

    reason = (
        "as before the run stopped" if layout.has_saved_policy else "to fit in a device's memory"
    )
    accumulate, remat = layout.memory_policy
    resolver.choose("accumulate", accumulate, reason if accumulate > 1 else "")
    resolver.choose(options.remat_option, remat, reason if remat != model_config.remat else "")
    return layout


def _list_policies[OptionsT: JobOptions](
    resolver: ConfigResolver[OptionsT], model_config: TransformerConfig, devices: Sequence[Any]
) -> list[DecoderPolicy]:
    """Returns the policies that the user's options allow.

    Micro-batches add no FLOPs, so they come before recomputing entire layers.
    """
    options = resolver.options
    assert options.batch is not None
    counts = [int(options.accumulate)]
    if resolver.is_unset("accumulate"):
        rows = max(options.batch // batch_multiple(options, devices, shape=model_config), 1)
        counts = [count for count in range(1, rows + 1) if rows % count == 0]
    remats = [as_given(model_config.remat)]
    if resolver.is_unset(options.remat_option) and model_config.recomputes != "full":
        remats.append("full")
    return [DecoderPolicy(count, remat) for remat in remats for count in counts]


def _prefer_saved_mesh(
    lay_out: Callable[[MeshConfig], DeviceLayout],
    saved_sizes: dict[str, int],
    options: JobOptions,
    num_devices: int,
) -> DeviceLayout:
    """Returns the layout on the options' mesh. ``--mesh.auto`` first tries a stopped run's."""
    if not (options.mesh.auto and saved_sizes):
        return lay_out(options.mesh)
    for mesh in list_saved_meshes(saved_sizes, options, num_devices):
        with contextlib.suppress(ValueError):  # it no longer suits the memory or the options
            return dataclasses.replace(lay_out(mesh), note="the run keeps its number of workers")
    layout = lay_out(options.mesh)
    if not depends_on_workers(options):
        return layout
    workers = saved_sizes[WORKERS]
    note = f"no mesh with the run's data={workers} suits these devices and their memory"
    return dataclasses.replace(layout, note=note)


def _keep_saved_policy(layout: DeviceLayout, saved_config: Mapping[str, Any]) -> DeviceLayout:
    """Returns the layout with a checkpoint's policy, unless the user's options rule that out.

    Each micro-batch draws its own dropout masks and routes to experts on its own, so another number
    of them could change the losses.
    """
    saved = DecoderPolicy(
        saved_config.get("accumulate", 0), saved_config.get("model", {}).get("remat")
    )
    if saved not in layout.memory_policies:
        return layout
    slower = layout.memory_policies[layout.memory_policies.index(saved) :]
    layout = layout.with_memory_policy(saved)
    return dataclasses.replace(layout, memory_policies=slower, has_saved_policy=True)
