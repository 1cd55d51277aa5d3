"""Matches the saved state of an Optax chain to that of a chain that has changed since.

A checkpoint names its arrays by path, and a path holds the position in the chain. Putting
``clip_by_global_norm`` before Adam therefore turns ``opt_state/1/0/mu`` into ``opt_state/2/0/mu``,
and a wrapper such as ``apply_if_finite`` into ``opt_state/inner_state/1/0/mu``.

The state of a transformation is a NamedTuple. Each one of the new chain takes the saved arrays
below a path if these have exactly its fields and shapes. The states inside a wrapper are matched
first, so that only the wrapper's own fields remain below its path.
"""

from collections.abc import Callable, Collection, Iterator
from typing import Any, NamedTuple

import jax
import optax

from jdml._typing import PyTree
from jdml.sharding.paths import leaves_with_paths
from jdml.train.saving.worker_layouts import LeafSource, is_below

ROOT = "opt_state"


class ChainEntry(NamedTuple):
    """The state of one transformation, without the states of those that it wraps.

    Attributes:
      path: Its path in the training state.
      name: The name of its class.
      fields: The paths of its leaves below ``path``, such as ``"/count"`` and ``"/mu/kernel"``.
      counts_steps: Whether it is a schedule whose count is the run's step number.
    """

    path: str
    name: str
    fields: frozenset[str]
    counts_steps: bool

    @property
    def leaves(self) -> list[str]:
        """The whole paths of its leaves."""
        return [self.path + field for field in sorted(self.fields)]


def is_schedule(node: Any) -> bool:
    """Whether the node is the state of a schedule, in a chain or in ``inject_hyperparams``."""
    # Optax does not export the class of the second.
    name = type(node).__name__
    return isinstance(node, optax.ScaleByScheduleState) or name == "WrappedScheduleState"


def find_schedule_counts(opt_state: PyTree, params: PyTree) -> list[str]:
    """The paths of the leaves with which the chain's schedules count the run's steps."""
    return [
        path
        for part in list_entries(opt_state, params)
        if part.counts_steps
        for path in part.leaves
    ]


def in_opt_state(path: str) -> bool:
    """Whether a path of the training state lies in the optimizer's state."""
    return path.split("/")[0] == ROOT


def list_entries(opt_state: PyTree, params: PyTree) -> list[ChainEntry]:
    """The states of a chain's transformations in its order, each wrapper after its contents."""
    return list(_iter_entries(ROOT, opt_state, _container_types(params)))


def match_entries(
    entries: Collection[ChainEntry],
    saved: Collection[str],
    find_source: Callable[[str, str], LeafSource | None],
    methods: Collection[str] = (),
) -> dict[str, LeafSource]:
    """The source of each leaf of those parts whose state the checkpoint has.

    Args:
      parts: The parts of the new chain that have no state yet.
      saved: The paths of the saved leaves that nothing has taken yet.
      source: Says how a leaf is filled by a saved one, or that it cannot be.
      methods: The paths of the saved methods. A wrapper is found even if some of theirs is left.
    """
    sources: dict[str, LeafSource] = {}
    left, new = list(saved), [part for part in entries if part.fields]

    def filled(part: ChainEntry, path: str) -> dict[str, LeafSource]:
        found = {part.path + x: find_source(part.path + x, path + x) for x in part.fields}
        # An inner and an outer optimizer may have the same fields, but in other units.
        fits = all(found.values()) and _is_outer(path) == _is_outer(part.path)
        return {leaf: x for leaf, x in found.items() if x and fits}

    # Parts that have only moved within their chain choose first. This keeps apart two states with
    # the same fields, such as the momenta of two groups of parameters.
    for only_moved in (True, False):
        for part in list(new):
            found = [
                path
                for path in _find_paths_with_fields(part.fields, left, methods)
                if filled(part, path)
            ]
            moved = [path for path in found if strip_indices(path) == strip_indices(part.path)]
            if candidates := moved if moved or only_moved else found:
                new.remove(part)
                sources |= filled(part, candidates[0])
                taken = {candidates[0] + field for field in part.fields}
                left = [path for path in left if path not in taken]
    return sources


def _iter_entries(
    path: str, node: PyTree, param_types: set[type], counts_steps: bool = True
) -> Iterator[ChainEntry]:
    def is_inner_state(x: Any) -> bool:
        # Moments have the containers of the parameters, which may be NamedTuples too.
        return x is not node and _is_named_tuple(x) and type(x) not in param_types

    counts_steps &= not isinstance(node, optax.MultiStepsState)
    fields = set()
    for key, child in leaves_with_paths(node, is_inner_state):
        field = "" if key == "<root>" else f"/{key}"
        if is_inner_state(child):
            # An outer optimizer counts rounds.
            yield from _iter_entries(
                path + field, child, param_types, counts_steps and not _is_outer(key)
            )
        else:
            fields.add(field)
    yield ChainEntry(
        path, type(node).__name__, frozenset(fields), counts_steps and is_schedule(node)
    )


def _find_paths_with_fields(
    fields: frozenset[str], saved: list[str], methods: Collection[str]
) -> list[str]:
    """The saved paths that have exactly these fields below them, in the chain's order."""

    def below(top: str) -> set[str]:
        inside = [path for path in methods if path.startswith(f"{top}/")]
        return {
            x.removeprefix(top) for x in saved if is_below(x, [top]) and not is_below(x, inside)
        }

    one = min(fields)
    found = [path.removesuffix(one) for path in saved if path.endswith(one)]
    return [path for path in found if fields == below(path)]


def strip_indices(path: str) -> list[str]:
    """A path without its positions in chains."""
    return [name for name in path.split("/") if not name.isdecimal()]


def _is_outer(path: str) -> bool:
    return any(name.startswith("outer") for name in path.split("/"))


def _is_named_tuple(x: Any) -> bool:
    return isinstance(x, tuple) and hasattr(x, "_fields")


def _container_types(tree: PyTree) -> set[type]:
    types: set[type] = set()

    def visit(node: Any) -> bool:
        types.add(type(node))
        return False

    jax.tree.leaves(tree, is_leaf=visit)
    return types
