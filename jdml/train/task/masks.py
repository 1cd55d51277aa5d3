"""Detects which style of parameter paths an optimizer's masks and labels expect.

A model has full paths, but an ordinary training loop shows the optimizer short paths. A mask that
is written for one style may silently select the wrong weights in the other.

For ``optimizer_paths="auto"``, the Optax chain is traced with both styles. If the updates differ,
each style is traced again with meaningless key names. The masks are written for the style whose
updates then change. If that holds for both or neither, the names are hidden one tree level at a
time, and the style wins in which more levels matter. A tie selects the short paths.
"""

import dataclasses
from collections.abc import Callable, Iterator
from typing import NamedTuple

import jax
from flax import nnx

from jdml._typing import PyTree
from jdml.sharding.mesh import WORKERS
from jdml.sharding.paths import leaves_with_paths
from jdml.step.build.workers.errors import explain_chain_errors
from jdml.tracing.origins import ValueNumbering
from jdml.train.task.optimizer import OptimizerCall, raise_optimizer_error


class MaskChoice(NamedTuple):
    """The chosen path style of the optimizer.

    Attributes:
      used: The optimizer call that the training step makes.
      differing: The weights whose updates depend on the style, if the chain accepts both styles.
      examples: The short and the full path of the first differing weight.
    """

    used: OptimizerCall
    differing: tuple[str, ...] = ()
    examples: tuple[str, ...] = ()

    @property
    def messages(self) -> list[str]:
        """A message that names the chosen style, if the style affects training."""
        if not self.differing:
            return []
        example = self.examples[1 if self.used.paths == "full" else 0]
        return [f"the optimizer sees {self.used.paths} paths, such as {example}"]


def choose_paths(first: OptimizerCall, trained: PyTree, num_workers: int | None) -> MaskChoice:
    """Traces the optimizer with both path styles, and chooses one.

    Args:
      first: The first working call that ``find_optimizer_call`` found.
      trained: The shapes of the parameters that the optimizer updates.
      num_workers: The size of the ``data`` axis, or None if the chain does not communicate over it.

    Raises:
      ValueError: a chain that communicates fails for both styles.
    """
    short, full = (dataclasses.replace(first, paths=x) for x in ("short", "full"))
    if first.ignores_paths:
        return MaskChoice(full)
    expressions, errors = ValueNumbering(), []

    def trace_updates(params: PyTree) -> list[int] | None:
        """Returns an id per update (equal for equal computations), or None if tracing fails."""
        try:
            with explain_chain_errors(WORKERS, trained):
                return expressions.number_results(first.trace(params, num_workers))
        except Exception as error:  # a mask that gets another tree may fail in any way
            errors.append(error)
            return None

    trees = short.optimizer_view(trained), full.optimizer_view(trained)
    full_jaxpr = first.full_paths_jaxpr
    full_ids = (
        trace_updates(trees[1]) if full_jaxpr is None else expressions.number_results(full_jaxpr)
    )
    short_ids = full_ids if trees[0] is trees[1] else trace_updates(trees[0])
    if short_ids is None and full_ids is None:
        if isinstance(errors[0], ValueError):  # jdml's transformations raise clear errors already.
            raise errors[0]
        raise_optimizer_error(first, errors[0], trained)
    if short_ids is None or short_ids == full_ids:
        return MaskChoice(full)
    if full_ids is None:
        return MaskChoice(short)
    differing = [i for i, (a, b) in enumerate(zip(short_ids, full_ids, strict=True)) if a != b]
    paths = [path for path, _ in leaves_with_paths(trained)]
    keys = (jax.tree.leaves_with_path(tree)[differing[0]][0] for tree in trees)
    examples = tuple(jax.tree_util.keystr(x, simple=True, separator="/") for x in keys)
    # Both styles work but give different updates. The masks read the names of a style if hiding
    # those names changes its updates.
    reads_short, reads_full = (
        trace_updates(_anonymize_keys(tree)) != ids
        for tree, ids in zip(trees, (short_ids, full_ids), strict=True)
    )
    if reads_short == reads_full:
        # A mask may match some names, such as "bias", in both styles. It matches all of them only
        # in the style that it was written for, so more levels affect the updates there.
        short_count, full_count = (
            sum(trace_updates(hidden) != ids for hidden in _hide_each_level(tree))
            for tree, ids in zip(trees, (short_ids, full_ids), strict=True)
        )
        reads_full = full_count > short_count
    return MaskChoice(full if reads_full else short, tuple(paths[i] for i in differing), examples)


def _anonymize_keys(tree: PyTree) -> PyTree:
    """Returns the same leaves in the same order, under keys that no mask will match."""
    if jax.tree_util.all_leaves([tree]) or isinstance(tree, nnx.Variable):
        return tree
    return _anonymize_level(_map_children(_anonymize_keys, tree), 0)


def _hide_each_level(tree: PyTree) -> Iterator[PyTree]:
    """Yields the tree once for each position in its paths, with anonymous keys only there."""
    depth = max(len(path) for path, _ in jax.tree.leaves_with_path(tree))
    for level in range(depth):
        yield _anonymize_level(tree, level)


def _anonymize_level(tree: PyTree, level: int) -> PyTree:
    if jax.tree_util.all_leaves([tree]):
        return tree
    if level > 0:
        return _map_children(lambda child: _anonymize_level(child, level - 1), tree)
    children = jax.tree.leaves(tree, is_leaf=lambda x: x is not tree)
    # Use Unicode private-use characters, because a mask may also match digits.
    renamed = {chr(0xF0000 + i): child for i, child in enumerate(children)}
    return nnx.State(renamed) if isinstance(tree, nnx.State) else renamed


def _map_children(function: Callable[[PyTree], PyTree], tree: PyTree) -> PyTree:
    return jax.tree.map(function, tree, is_leaf=lambda x: x is not tree)
