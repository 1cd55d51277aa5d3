"""Stores the plan that has won a search, and finds it again, so that a restart needs no search.

A plan is stored in JAX's compilation cache, under a digest of the step and its memory budget. The
Trainer also puts it into its checkpoints. A stored plan is only the first candidate: it is compiled
and measured like any other, and it cannot change a result. A *variant* is one layout of the step;
the first is named "".
"""

from typing import Any

from jdml.compiler.planning.loop.stored import StoredPlan, read_stored_plan
from jdml.compiler.planning.sharding_plan import store_mesh
from jdml.compiler.step_plan import SearchedMesh
from jdml.runtime.messages import PeerError, all_gather
from jdml.runtime.plan_store import PlanEntry
from jdml.step.layout.step_layout import StepLayout
from jdml.step.search.options import CompileOptions, Variant
from jdml.step.search.spaces import build_baseline, list_variants


def recall_plan(
    first: Variant[Any], options: CompileOptions
) -> tuple[Variant[Any], StoredPlan | None, PlanEntry]:
    """Returns the plan of a checkpoint, of an earlier search or of the cache. Compiles nothing.

    The plan comes with the step on its mesh, and its cache entry. Every process must call this.
    """
    entry = _find_entry(first.step.layout, options)
    checked = options.checked
    if checked and checked.candidate.variant not in list_variants(first.step, options):
        # The caller has continued with the variant that has won, which is now the first.
        checked = checked._replace(candidate=checked.candidate._replace(variant=""))
    for stored in filter(None, (options.saved, checked, read_stored_plan(entry.record))):
        variant = _move_to_stored_mesh(first, stored, options)
        if variant is None:
            continue
        # Only a checkpoint's plan may come from another step, such as before a change of the model.
        if stored is not options.saved or _was_made_for(stored, variant.step.layout):
            return variant, stored, entry
    return first, None, entry


def store_plan(
    stored: StoredPlan,
    entry: PlanEntry,
    first: StepLayout[Any],
    chosen: StepLayout[Any],
    options: CompileOptions,
) -> PlanEntry:
    """Saves the winner of a search in ``entry``, and returns the entry that a restart will read.

    Every process must call this.

    Args:
      first, chosen: The layout with which the search has begun, and that of the winner.
    """
    entry = update_entry(entry, stored)
    has_moved = not stored.candidate.variant and chosen.mesh.value != first.mesh.value
    searched = first.mesh
    is_confirmed = has_moved or chosen.mesh is searched
    if isinstance(searched, SearchedMesh) and searched.is_revisable and is_confirmed:
        store_mesh(searched.entry, chosen.mesh)  # The search for a mesh has its own cache entry.
    if has_moved:  # A restart that takes the stored mesh looks for the plan of that mesh.
        entry = update_entry(_find_entry(chosen, options), stored, get_reduced_budget(entry))
    return entry


def update_entry(entry: PlanEntry, stored: StoredPlan, usable: float | None = None) -> PlanEntry:
    """Saves a plan. With ``usable``, no restart takes a plan that needs more than these bytes."""
    return entry.update(stored.to_record() | {"usable": usable or get_reduced_budget(entry)})


def get_reduced_budget(entry: PlanEntry) -> float | None:
    """Returns the usable bytes for an entry's step, if it has ever run out of memory."""
    return (entry.record or {}).get("usable")


def identify_step(layout: StepLayout[Any]) -> str:
    """Returns the digest by which a checkpoint's plan is recognized."""
    assert layout.store is not None
    return layout.store.identify(list(layout.mesh.value.devices.flat))


def _find_entry(layout: StepLayout[Any], options: CompileOptions) -> PlanEntry:
    if layout.store is None:
        return PlanEntry()
    return layout.store.find(list(layout.mesh.value.devices.flat), "memory", options.budget)


def _was_made_for(stored: StoredPlan, layout: StepLayout[Any]) -> bool:
    return all(all_gather(stored.program == identify_step(layout), "reading the plan"))


def _move_to_stored_mesh(
    first: Variant[Any], stored: StoredPlan, options: CompileOptions
) -> Variant[Any] | None:
    """Returns the step on the mesh of a stored plan, or None if it cannot go there."""
    sizes = stored.candidate.mesh
    if stored.candidate.variant or sizes in ((), first.step.mesh.shape_tuple):
        return first
    if options.move_to is None:
        return None
    mesh = stored.rebuild_mesh(first.step.layout.losses[0].costs.devices)
    if mesh is None:
        return None
    try:
        return Variant(build_baseline(options.move_to(mesh)))
    except PeerError:
        raise
    except ValueError:  # The options or the batch have changed, and rule out that mesh.
        return None
