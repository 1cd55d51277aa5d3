"""Finds the Optax states in a user's tree, and matches each to the one saved at the same path.

``chain`` matches the states of single transformations (*entries*). This module decides which
differences are acceptable. Transformations whose state consists of scalars, such as schedules, may
come and go. Those with larger arrays may be either added or removed, if the moments of another are
kept. Anything else is another optimizer.
"""

import dataclasses
from collections.abc import Collection, Mapping
from typing import Any

import jax

from jdml._typing import PyTree
from jdml.sharding.paths import leaves_with_paths
from jdml.train.saving import chain
from jdml.train.saving.worker_layouts import LeafSource, Shape, is_below
from jdml.train.state import TrainState


@dataclasses.dataclass(frozen=True)
class OptimizerMatch:
    """The correspondence between an optimizer's state and the saved one.

    Attributes:
      sources: The saved path of each leaf that is kept.
      new_entries: The entries to initialize.
      unused: The saved paths that are discarded.
    """

    sources: dict[str, str]
    new_entries: list[chain.ChainEntry]
    unused: list[str]


def find_optimizers(tree: PyTree) -> dict[str, PyTree]:
    """Returns the outermost Optax states inside the tree by path, also those without leaves."""
    nodes = leaves_with_paths(tree, lambda node: node is not tree and _is_optimizer_state(node))
    return {path: node for path, node in nodes if _is_optimizer_state(node)}


def list_entries_by_optimizer(tree: PyTree) -> dict[str, list[chain.ChainEntry]]:
    """Maps the path of each Optax state to those of its entries that have leaves."""
    optimizers = find_optimizers(tree)
    ids = set(map(id, optimizers.values()))
    rest = jax.tree.map(lambda x: None if id(x) in ids else x, tree, is_leaf=lambda x: id(x) in ids)
    entries = {}
    for path, state in optimizers.items():
        entries[path] = [entry for entry in chain.list_entries(state, rest, path) if entry.fields]
    return entries


def _is_optimizer_state(node: Any) -> bool:
    if type(node) is tuple:
        return any(map(_is_optimizer_state, node)) and all(map(_may_be_in_chain, node))
    if not chain.is_named_tuple(node) or isinstance(node, TrainState):
        return False
    return chain.get_package(node) in ("optax", "jdml")


def _may_be_in_chain(node: Any) -> bool:
    """Also accepts the state of a user's transformation, if it is named as Optax names them."""
    if type(node) is tuple:
        return all(map(_may_be_in_chain, node))
    has_state_name = chain.is_named_tuple(node) and type(node).__name__.endswith("State")
    return node is None or has_state_name or _is_optimizer_state(node)


def match_optimizer(
    entries: list[chain.ChainEntry],
    shapes: Mapping[str, Shape],
    saved_shapes: Mapping[str, Shape],
    saved_slices: Collection[str],
) -> OptimizerMatch | None:
    """Matches the entries of one optimizer, or returns None if another optimizer was saved.

    Args:
      entries: The entries that have leaves.
      shapes: The shapes of their leaves on one worker, by path.
      saved_shapes: The same for the saved optimizer, in the order of its chain.
      saved_slices: The saved subtrees whose shapes depend on the number of workers.
    """

    def find_source(path: str, saved_path: str) -> LeafSource | None:
        fits = shapes[path] == saved_shapes[saved_path] or is_below(saved_path, saved_slices)
        return LeafSource(saved_path) if fits else None

    found = chain.match_entries(entries, saved_shapes, find_source)
    sources = {path: source.path for path, source in found.items()}
    with_arrays = [entry for entry in entries if any(shapes[path] for path in entry.leaves)]
    for entry in with_arrays:
        if entry.leaves[0] not in sources:
            sources |= _match_wrapper(entry, shapes, _find_unused(saved_shapes, sources))
    if not _order_equal_entries(with_arrays, shapes, list(saved_shapes), sources):
        return None

    new_entries = [entry for entry in entries if entry.leaves[0] not in sources]
    unused = _find_unused(saved_shapes, sources)
    gains_arrays = any(entry in new_entries for entry in with_arrays)
    loses_arrays = any(unused.values())
    keeps_arrays = any(entry not in new_entries and not entry.is_jdml for entry in with_arrays)
    if (gains_arrays and loses_arrays) or ((gains_arrays or loses_arrays) and not keeps_arrays):
        return None
    return OptimizerMatch(sources, new_entries, list(unused))


def _find_unused(saved_shapes: Mapping[str, Shape], sources: Mapping[str, str]) -> dict[str, Shape]:
    used = set(sources.values())
    return {path: shape for path, shape in saved_shapes.items() if path not in used}


def _match_wrapper(
    entry: chain.ChainEntry, shapes: Mapping[str, Shape], available: Mapping[str, Shape]
) -> dict[str, str]:
    """Matches a wrapper, such as ``MultiSteps``, inside which only scalars were removed."""
    first_field = min(entry.fields)
    for prefix in (x.removesuffix(first_field) for x in available if x.endswith(first_field)):
        sources = {entry.path + field: prefix + field for field in sorted(entry.fields)}
        fits = all(shapes[path] == available.get(source) for path, source in sources.items())
        others = _find_unused(available, sources)
        if fits and not any(shape for path, shape in others.items() if is_below(path, [prefix])):
            return sources
    return {}


def _order_equal_entries(
    entries: list[chain.ChainEntry],
    shapes: Mapping[str, Shape],
    saved_paths: list[str],
    sources: dict[str, str],
) -> bool:
    """Reassigns ``sources`` so that entries with equal fields and shapes keep their saved order.

    A tuple of two optimizers looks like one chain, and wrapping one must not swap their moments.
    Returns False if only some of such entries were saved, as it is then unknown which.
    """
    positions = {path: index for index, path in enumerate(saved_paths)}
    groups: dict[Any, list[chain.ChainEntry]] = {}
    for entry in entries:
        signature = entry.fields, tuple(shapes[path] for path in entry.leaves)
        groups.setdefault(signature, []).append(entry)
    for group in groups.values():
        num_saved = sum(entry.leaves[0] in sources for entry in group)
        if num_saved == 0:
            continue
        if num_saved < len(group):
            return False
        for paths in zip(*(entry.leaves for entry in group), strict=True):
            ordered = sorted((sources[path] for path in paths), key=positions.__getitem__)
            sources.update(zip(paths, ordered, strict=True))
    return True
