"""Matches the saved state of an Optax chain to that of a chain that has changed since.

A checkpoint names its arrays by path, and a path holds the position in the chain. Putting
``clip_by_global_norm`` before Adam therefore turns ``opt_state/1/0/mu`` into ``opt_state/2/0/mu``,
and a wrapper such as ``apply_if_finite`` into ``opt_state/inner_state/1/0/mu``.

The state of a transformation is a NamedTuple. Each one of the new chain takes the saved arrays
below a path if these have exactly its fields and shapes. The states inside a wrapper are matched
first, so that only the wrapper's own fields remain below its path.
"""

from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import jax
import optax

from jdml._typing import PyTree
from jdml.sharding.paths import leaves_with_paths
from jdml.train.saving.record import Json

ROOT = "opt_state"


class ChainPart(NamedTuple):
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


class ChainMatch(NamedTuple):
    """How the leaves of a chain's state relate to the saved ones.

    Attributes:
      sources: For each leaf that is restored, its path in the checkpoint.
      new: The parts that the checkpoint lacks.
      unused: The saved leaves that the chain lacks.
    """

    sources: dict[str, str]
    new: list[ChainPart]
    unused: list[str]


def is_schedule(node: Any) -> bool:
    """Whether the node is the state of a schedule, in a chain or in ``inject_hyperparams``."""
    # Optax does not export the class of the second.
    name = type(node).__name__
    return isinstance(node, optax.ScaleByScheduleState) or name == "WrappedScheduleState"


def schedule_counts(opt_state: PyTree, params: PyTree) -> list[str]:
    """The paths of the leaves with which the chain's schedules count the run's steps."""
    parts = _parts(ROOT, opt_state, _container_types(params))
    return [path for part in parts if part.counts_steps for path in part.leaves]


def in_chain(path: str) -> bool:
    """Whether a path of the training state lies in the optimizer's state."""
    return path.split("/")[0] == ROOT


def match(
    saved: Json,
    opt_state: PyTree,
    params: PyTree,
    per_worker: frozenset[str],
    saved_per_worker: frozenset[str] = frozenset(),
) -> ChainMatch:
    """Finds the saved state of each transformation.

    Args:
      saved: The checkpoint's leaves, as in its record.
      opt_state: The abstract state of the new chain.
      params: The abstract parameters.
      per_worker: Paths of the leaves with a worker dim, which is not compared.
      saved_per_worker: The same for the checkpoint.
    """
    shapes = {path: tuple(x.shape) for path, x in leaves_with_paths({ROOT: opt_state})}
    left = {path: tuple(x["shape"]) for path, x in saved.items() if in_chain(path)}

    def fits(part: ChainPart, path: str) -> bool:
        for field in part.fields:
            old, new = left[path + field], shapes[part.path + field]
            if part.path + field in per_worker:
                is_same = new[1:] in (old, old[1:])
            else:
                is_same = old == new or (path + field in saved_per_worker and old[1:] == new)
            if not is_same:
                return False
        return True

    sources: dict[str, str] = {}
    new = [part for part in _parts(ROOT, opt_state, _container_types(params)) if part.fields]
    # Parts that have only moved within their chain choose first. This keeps apart two states with
    # the same fields, such as the momenta of an inner and an outer optimizer.
    for only_moved in (True, False):
        for part in list(new):
            found = [path for path in _holding(part.fields, left) if fits(part, path)]
            moved = [path for path in found if _names(path) == _names(part.path)]
            if candidates := moved if moved or only_moved else found:
                new.remove(part)
                for field in part.fields:
                    sources[part.path + field] = candidates[0] + field
                    del left[candidates[0] + field]
    return ChainMatch(sources, new, list(left))


def _parts(
    path: str, node: PyTree, of_params: set[type], counts_steps: bool = True
) -> Iterator[ChainPart]:
    """The parts of a state in the order of the chain, each wrapper after its contents."""

    def is_inner_state(x: Any) -> bool:
        # Moments have the containers of the parameters, which may be NamedTuples too.
        return x is not node and _is_named_tuple(x) and type(x) not in of_params

    counts_steps &= not isinstance(node, optax.MultiStepsState)
    fields = set()
    for key, child in leaves_with_paths(node, is_inner_state):
        field = "" if key == "<root>" else f"/{key}"
        if is_inner_state(child):
            # An outer optimizer counts rounds.
            yield from _parts(path + field, child, of_params, counts_steps and "outer" not in key)
        else:
            fields.add(field)
    yield ChainPart(
        path, type(node).__name__, frozenset(fields), counts_steps and is_schedule(node)
    )


def _holding(fields: frozenset[str], saved: Mapping[str, Any]) -> list[str]:
    """The saved paths that have exactly these fields below them, in the chain's order."""
    one = min(fields)
    found = [path.removesuffix(one) for path in saved if path.endswith(one)]
    return [
        path
        for path in found
        if fields == {x.removeprefix(path) for x in saved if f"{x}/".startswith(f"{path}/")}
    ]


def _names(path: str) -> list[str]:
    """A path without its positions in chains."""
    return [name for name in path.split("/") if not name.isdecimal()]


def _is_named_tuple(x: Any) -> bool:
    return isinstance(x, tuple) and hasattr(x, "_fields")


def _container_types(tree: PyTree) -> set[type]:
    types: set[type] = set()

    def visit(node: Any) -> bool:
        types.add(type(node))
        return False

    jax.tree.leaves(tree, is_leaf=visit)
    return types
