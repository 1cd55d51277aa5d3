"""Records the candidates that have lost a search, which ``explain`` reports."""

import math
from collections.abc import Sequence

from jax.sharding import Mesh

from jdml.compiler.planning.loop.candidates import Candidate, Measurement
from jdml.compiler.step_plan import NO_REMAT, Decision, LosingCandidate, MemoryPolicy, SearchedMesh


def record_loser(
    candidate: Candidate, mesh: Mesh, measurement: Measurement, winner: Candidate
) -> LosingCandidate:
    """Returns the description and the figures of a compiled candidate."""
    policy = candidate.policy
    sizes = _get_sizes(mesh)
    description = " × ".join(f"{axis}={size}" for axis, size in sizes.items()) or "one device"
    description += describe_savings(policy)
    if policy.accumulate == 1 < winner.policy.accumulate:
        description += ", without micro-batches"
    if policy.remat == NO_REMAT != winner.policy.remat:
        description += ", without recomputation"
    if policy.stores_scores != winner.policy.stores_scores:
        description += f", with {'unfused' if policy.stores_scores else 'tiled'} attention"
    if policy.is_plain:
        description += ", with XLA's own sharding"
    if candidate.variant:
        description += f" ({candidate.variant})"
    has_size = measurement.has_compiled and not measurement.is_estimated
    return LosingCandidate(
        description,
        sizes,
        is_compiled=True,
        peak_bytes=math.ceil(measurement.peak_bytes) if has_size else None,
        seconds=measurement.seconds,
        failure=measurement.failure or measurement.rejection,
    )


def list_estimated_meshes(
    planned: Decision[Mesh], winner: Mesh, compiled: Sequence[LosingCandidate]
) -> list[LosingCandidate]:
    """Returns the meshes of the search for ``planned`` on which no candidate was compiled."""
    if not isinstance(planned, SearchedMesh):
        return []
    tried = [_get_sizes(winner), *(loser.mesh for loser in compiled)]
    return [estimate for estimate in planned.estimated if estimate.mesh not in tried]


def describe_savings(policy: MemoryPolicy) -> str:
    """Returns words that follow a name for the step, such as `` with 2 micro-batches``."""
    words = ""
    if policy.num_chunks > 1:
        words += " in chunks"
    if policy.accumulate > 1:
        words += f" with {policy.accumulate} micro-batches"
    if policy.remat.fraction:
        words += f", recomputing {policy.remat.fraction:.0%} of the layers"
    elif policy.remat != NO_REMAT:
        words += ", recomputing parts of each layer"
    if not policy.is_optimized:
        words += ", without optimizations"
    return words


def _get_sizes(mesh: Mesh) -> dict[str, int]:
    return {axis: size for axis, size in mesh.shape.items() if size > 1}
