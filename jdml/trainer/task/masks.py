"""Chooses the paths that the optimizer's masks and labels see.

A chain that reads paths is traced with the short and with the full ones. If its updates differ, it
is traced again with all names replaced, which shows in which kind of paths it finds a name.
"""

import dataclasses
from typing import NamedTuple

import jax
from flax import nnx

from jdml._checks import abridged
from jdml._typing import PyTree
from jdml.runtime.warn import warn_once_per_job
from jdml.sharding.paths import leaves_with_paths
from jdml.tracing.origins import ValueNumbering
from jdml.train.step.assembly import WORKERS
from jdml.train.step.validate import explain_chain_errors
from jdml.trainer.task.optimizer import OptimizerCall, raise_optimizer_error


class MaskChoice(NamedTuple):
    """The way in which a chain is called.

    Attributes:
      used: The way of the step.
      plain: That of the framework's own loop, unless the masks are known to be for other paths.
      differing: The weights whose updates depend on the paths, if the chain takes both kinds.
      examples: The short and the full path of the first of them.
    """

    used: OptimizerCall
    reference: OptimizerCall
    differing: tuple[str, ...] = ()
    examples: tuple[str, ...] = ()

    @property
    def depends_on_short_paths(self) -> bool:
        """Whether 0.4, which always gave the full paths, has trained otherwise."""
        return bool(self.differing) and self.used.paths == "short"

    def with_full_paths(self) -> "MaskChoice":
        """The same with the full paths, if the chain takes them."""
        full = dataclasses.replace(self.used, paths="full")
        return self._replace(used=full) if self.depends_on_short_paths else self

    @property
    def messages(self) -> list[str]:
        """Says which paths were chosen, if it matters."""
        if not self.differing:
            return []
        example = self.examples[self.used.paths == "full"]
        return [f"the optimizer sees {self.used.paths} paths, such as {example}"]

    def warn(self) -> None:
        """Warns if the step may not do what the framework's own loop does."""
        if self.used.paths != self.reference.paths:
            warn_once_per_job(
                f"Trainer: the optimizer sees full paths, such as {self.examples[1]}. With "
                f"the short paths of a plain loop, such as {self.examples[0]}, it would treat "
                f"{abridged(self.differing, 4)} otherwise. Pass optimizer_paths='short' for that "
                "result, or 'full' to keep this one."
            )


def choose_paths(first: OptimizerCall, trained: PyTree, num_workers: int | None) -> MaskChoice:
    """Compares both kinds of paths for a result of ``find_call``.

    Raises:
      ValueError: a chain with workers fails for both.
    """
    short, full = (dataclasses.replace(first, paths=x) for x in ("short", "full"))
    if first.ignores_paths:
        return MaskChoice(full, full)
    expressions, errors = ValueNumbering(), []

    def updates(seen: PyTree) -> list[int] | None:
        try:
            with explain_chain_errors(WORKERS, trained):
                return expressions.number_results(first.trace(seen, num_workers))
        except Exception as error:  # a mask that gets another tree may fail in any way
            errors.append(error)
            return None

    trees = short.optimizer_view(trained), trained
    known = first.full_paths_jaxpr
    of_full = updates(trained) if known is None else expressions.number_results(known)
    of_short = of_full if trees[0] is trained else updates(trees[0])
    if of_short is None and of_full is None:
        if isinstance(errors[0], ValueError):  # jdml's methods say what is wrong
            raise errors[0]
        raise_optimizer_error(first, errors[0], trained)
    if of_short is None or of_short == of_full:
        return MaskChoice(full, full)
    if of_full is None:
        return MaskChoice(short, short)
    numbers = [i for i, (a, b) in enumerate(zip(of_short, of_full, strict=True)) if a != b]
    paths = [path for path, _ in leaves_with_paths(trained)]
    keys = (jax.tree.leaves_with_path(tree)[numbers[0]][0] for tree in trees)
    examples = tuple(jax.tree_util.keystr(x, simple=True, separator="/") for x in keys)
    reads_short, reads_full = (
        updates(_anonymize_keys(tree)) != found
        for tree, found in zip(trees, (of_short, of_full), strict=True)
    )
    # In doubt, the step keeps the full paths, for which released programs were written.
    used = short if reads_short and not reads_full else full
    plain = full if reads_full and not reads_short else short
    return MaskChoice(used, plain, tuple(paths[i] for i in numbers), examples)


def _anonymize_keys(tree: PyTree) -> PyTree:
    """The same leaves in the same order, under names that no mask looks for."""
    if jax.tree_util.all_leaves([tree]) or isinstance(tree, nnx.Variable):
        return tree
    children = jax.tree.leaves(tree, is_leaf=lambda x: x is not tree)
    # Unicode's private characters, because a mask may also look for digits.
    renamed = {chr(0xF0000 + i): _anonymize_keys(x) for i, x in enumerate(children)}
    return nnx.State(renamed) if isinstance(tree, nnx.State) else renamed
