"""The fast path of a ``jdml.jit`` step, for calls that differ from earlier ones only in values.

An ordinary call splits its NNX objects, classifies all other leaves, and searches for the runner.
The fast path remembers the result of that search. It still reads all arguments in every call, and
compares them with the runner's cache key. So it does not rely on objects' identities, keeps none
alive, and leaves any other call to the ordinary path.

Both paths run the program through the same code, so the processes of a job need not agree on one.
JAX's configuration is no part of the comparison, because the runner calls a ``jax.jit`` function,
which traces the step again if that has changed.
"""

import contextlib
import operator
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import jax

from jdml._internals.leaf_pattern import LeafPattern
from jdml.custom_step.runner import StepRunner
from jdml.sharding.user_mesh.caller import get_callers_context
from jdml.step.capture.arguments import CallArguments
from jdml.step.capture.leaves import holds_hidden_nodes, restore_leaves
from jdml.step.capture.reader import CallReader, CallStructure, FlatCall, TreeTemplate
from jdml.step.capture.variables import is_variable


class _KnownCall(NamedTuple):
    """What an ordinary call has found for its leaves.

    Attributes:
      pattern: All properties of the leaves on which their parsing and their runner depend.
      runner, misplaced: The runner, and the indices of the leaves that must first be moved.
      outputs: Rebuilds the outputs of the runner's step.
      returns_nodes: Whether these include NNX objects, or their variables.
    """

    pattern: LeafPattern
    runner: StepRunner
    misplaced: list[int]
    outputs: TreeTemplate
    returns_nodes: bool


class RepeatedCall(NamedTuple):
    """A call that the fast path has recognized."""

    reader: CallReader
    arguments: FlatCall
    known: _KnownCall

    def can_finish(self, runner: StepRunner) -> bool:
        """Checks that this runner's results have the expected form, even after a new trace."""
        pure = runner.signature.layout.analysis.step.pure
        return runner is self.known.runner and not pure.changes_structure

    def finish(self, results: Sequence[Any]) -> Any:
        """Updates the NNX objects with the runner's results, and returns the step's result."""
        step = self.known.runner.signature.layout.analysis.step
        modules = self.arguments.modules
        self.reader.update_variables(self.arguments, results[: step.num_variables])
        outputs = self.known.outputs.unflatten(results[step.num_variables :])
        if self.known.returns_nodes:
            outputs = restore_leaves(outputs, tuple(modules.values()))
        return step.pure.deliver_outputs(outputs, modules, self.arguments.originals)


class FastPath:
    """Recognizes the repeated calls that have one structure of arguments.

    Args:
      structure: The very object that is the runner cache's key, not an equal one. That could hold
        other objects as static values, and would then hide a change that the user makes in place.
    """

    def __init__(self, structure: CallStructure) -> None:
        self._structure = structure
        self._reader: CallReader | None = None
        self._known: list[_KnownCall] = []

    def match(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> RepeatedCall | None:
        """Returns the call, or None if it must take the ordinary path."""
        if self._reader is None or get_callers_context() != self._structure.context:
            return None
        try:
            arguments = self._reader.read(args, kwargs)
            known = arguments and self._find_known(arguments.leaves)
        except Exception:  # If the arguments are invalid, the ordinary path explains why.
            return None
        return RepeatedCall(self._reader, arguments, known) if arguments and known else None

    def remember(
        self, call: CallArguments, leaves: Sequence[Any], runner: StepRunner, misplaced: list[int]
    ) -> bool:
        """Stores the runner of an ordinary call, if the fast path can repeat that call."""
        if not _changes_only_variables(call, runner, misplaced):
            return False
        if not self._reads_like_ordinary_path(call, leaves):
            return False
        _, outputs = runner.signature.layout.analysis.trace.results
        returns_nodes = holds_hidden_nodes(outputs)
        if returns_nodes and not call.updates_graphs:  # Rebuilding them needs the parsed call.
            return False
        if not self._find_known(leaves):
            template = TreeTemplate(outputs)
            known = _KnownCall(LeafPattern(leaves), runner, misplaced, template, returns_nodes)
            # Earlier patterns are often those of a state that had not been placed yet.
            self._known = [known, *self._known]
        return True

    def forget(self) -> None:
        """Makes the next calls search for their runners again."""
        self._known = []

    def _find_known(self, leaves: Sequence[Any]) -> _KnownCall | None:
        for known in self._known:
            if known.pattern.matches(leaves):
                return known
        return None

    def _reads_like_ordinary_path(self, call: CallArguments, leaves: Sequence[Any]) -> bool:
        """Checks that the reader finds the very leaves and variables of a parsed call."""
        arguments = None
        with contextlib.suppress(Exception):
            self._reader = self._reader or CallReader(self._structure, leaves)
            num_positional = len(call.originals) - len(call.keywords)
            kwargs = dict(zip(call.keywords, call.originals[num_positional:], strict=True))
            arguments = self._reader.read(call.originals[:num_positional], kwargs)
        if arguments is None:
            return False
        entries = jax.tree.leaves(call.variables, is_leaf=is_variable)
        return _are_same(arguments.leaves, leaves) and _are_same(arguments.entries, entries)


def _changes_only_variables(call: CallArguments, runner: StepRunner, misplaced: list[int]) -> bool:
    """Checks that a call changes nothing in its NNX objects but the arrays in their variables."""
    analysis = runner.signature.layout.analysis
    if analysis.step.pure.changes_structure:
        return False
    new_variables, _ = analysis.trace.results
    new_structure: Any = jax.tree.structure(new_variables)
    if new_structure != jax.tree.structure(call.variables):  # It includes their metadata.
        return False
    index = 0
    for entry in jax.tree.leaves(call.variables, is_leaf=is_variable):
        # The fast path writes only to variables, so any other array must stay the same object.
        if not is_variable(entry) and (analysis.reused.get(index) != index or index in misplaced):
            return False
        index += len(jax.tree.leaves(entry))
    return True


def _are_same(first: Sequence[Any], second: Sequence[Any]) -> bool:
    return len(first) == len(second) and all(map(operator.is_, first, second))
