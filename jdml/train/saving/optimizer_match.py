"""Finds the Optax states in a tree, and matches each to the one saved at the same path.

``chain`` matches the single entries of an Optax chain. This module matches whole chains, and
decides whether a chain is still the same optimizer.
"""

from collections.abc import Collection
from typing import Any, NamedTuple

import jax

from jdml._typing import PyTree
from jdml.sharding.paths import leaves_with_paths
from jdml.train.saving import chain
from jdml.train.saving.worker_layouts import LeafMatcher, LeafSource
from jdml.train.state import TrainState


class OptimizerMatch(NamedTuple):
    """The correspondence between an optimizer's state and the saved one.

    Attributes:
      sources: The saved source of each leaf that is kept.
      gained, lost: The state of the weights that a mask selects only now, or selected only before.
      is_ambiguous: Whether only some of several equal entries were saved.
    """

    sources: dict[str, LeafSource]
    gained: list[chain.ChainEntry]
    lost: list[str]
    is_ambiguous: bool

    def is_same_optimizer(
        self,
        entries: list[chain.ChainEntry],
        initial: Collection[str],
        loses_arrays: bool,
        matcher: LeafMatcher,
    ) -> bool:
        """Checks a chain whose leaves ``initial`` were not saved.

        Transformations whose state consists of scalars, such as schedules, may come and go. Those
        with larger arrays may be either added or removed, if the moments of another are kept.
        """
        reselected = {path for entry in self.gained for path in entry.leaves}
        gains_arrays = keeps_arrays = False
        for entry in entries:
            for path in filter(matcher.get_shape, set(entry.leaves) - reselected):
                gains_arrays |= path in initial
                keeps_arrays |= path not in initial and not entry.is_jdml
        if self.is_ambiguous or (gains_arrays and loses_arrays):
            return False
        return keeps_arrays or not (gains_arrays or loses_arrays)


def find_optimizers(tree: PyTree) -> dict[str, PyTree]:
    """Returns the outermost Optax states inside the tree by path, also those without leaves."""
    if isinstance(tree, TrainState):
        return {chain.ROOT: tree.opt_state}
    nodes = leaves_with_paths(tree, lambda node: node is not tree and _is_optimizer_state(node))
    return {path: node for path, node in nodes if _is_optimizer_state(node)}


def list_entries_by_optimizer(
    tree: PyTree, ignored: Collection[str]
) -> dict[str, list[chain.ChainEntry]]:
    """Maps the path of each Optax state to its entries that have leaves beside ``ignored``."""
    optimizers = find_optimizers(tree)
    ids = set(map(id, optimizers.values()))
    rest = jax.tree.map(lambda x: None if id(x) in ids else x, tree, is_leaf=lambda x: id(x) in ids)
    param_types = chain.find_container_types(rest)
    entries: dict[str, list[chain.ChainEntry]] = {root: [] for root in optimizers}
    for root, state in optimizers.items():
        for entry in chain.iter_entries(root, state, param_types):
            if fields := frozenset(x for x in entry.fields if entry.path + x not in ignored):
                entries[root].append(entry._replace(fields=fields))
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
    saved: list[str],
    matcher: LeafMatcher,
    methods: Collection[str],
) -> OptimizerMatch:
    """Matches the entries of one optimizer; see ``chain.match_entries`` for the arguments."""
    masks = chain.compare_masks(entries, saved)
    lost = set(masks.lost)
    saved = [path for path in saved if path not in lost]
    scalars = {path for path in saved if not matcher.is_saved_array(path)}
    sources = chain.match_entries(masks.kept, saved, matcher.find_source, methods, scalars)
    is_ambiguous = _order_equal_entries(masks.kept, saved, matcher, sources)
    return OptimizerMatch(sources, masks.gained, masks.lost, is_ambiguous)


def _order_equal_entries(
    entries: list[chain.ChainEntry],
    saved: list[str],
    matcher: LeafMatcher,
    sources: dict[str, LeafSource],
) -> bool:
    """Reassigns ``sources`` so that entries with equal fields and arrays keep their saved order.

    A tuple of two optimizers looks like one chain, and wrapping one must not swap their moments.
    Returns True if only some of such entries were saved, as it is then unknown which.
    """
    positions = {path: index for index, path in enumerate(saved)}
    groups: dict[Any, list[chain.ChainEntry]] = {}
    for entry in entries:
        shapes = tuple(map(matcher.get_shape, entry.leaves))
        if any(shapes):
            groups.setdefault((entry.fields, shapes, chain.is_outer(entry.path)), []).append(entry)
    is_ambiguous = False
    for group in groups.values():
        num_saved = sum(entry.leaves[0] in sources for entry in group)
        if num_saved < len(group):
            is_ambiguous |= num_saved > 0
            continue
        for paths in zip(*(entry.leaves for entry in group), strict=True):
            ordered = sorted((sources[path] for path in paths), key=lambda x: positions[x.path])
            for path, source in zip(paths, ordered, strict=True):
                sources[path] = source._replace(target=sources[path].target)
    return is_ambiguous
