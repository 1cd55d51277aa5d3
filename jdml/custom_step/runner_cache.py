"""Finds the program that a ``jdml.jit`` step has already planned for a call's arguments.

The cache selects a runner in three stages:

1. by the *structure* of the arguments: their pytree structure and their static values;
2. by the *types* (shapes and dtypes) of their leaves;
3. by the sharding of the state, because a state that the user has resharded needs a new plan.

Each structure also has a ``FastPath``, which remembers the results of these lookups, so that a
repeated call skips them.

A call in a job with several processes may need two lookups. Each process can pass a *local batch*,
such as 5 and 3 examples, and the processes *join* these into a global batch of 8. Only a runner
knows which leaves to join, so ``find_before_join`` accepts one for any batch size. If that runner
was not planned for 8 examples, ``find_after_join`` looks for one that was.
"""

import itertools
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from jdml.custom_step.arguments import LeafTypes, check_arguments, get_leaf_types
from jdml.custom_step.fast_path import FastPath, RepeatedCall
from jdml.custom_step.options import JitOptions
from jdml.custom_step.runner import StepRunner
from jdml.step.call.step_log import StepLog
from jdml.step.capture.arguments import CallArguments
from jdml.step.capture.reader import CallStructure
from jdml.step.capture.variables import check_no_hijax

_MANY_PLANS = 5
"""The number of plans at which a message points out the recompilations."""

_MAX_FAST_PATHS = 4
"""The number of structures that a call is compared with, before it takes the ordinary path."""

RunnerMatch = tuple[StepRunner, list[int]]
"""A runner, and the indices of the leaves that must first be moved to its shardings."""


class _RunnerGroup:
    """The runners for one structure of arguments.

    Attributes:
      by_types: The runners for each type of leaves; several if the state was sharded in other ways.
    """

    def __init__(self, structure: CallStructure) -> None:
        self.by_types: dict[LeafTypes, list[StepRunner]] = {}
        self.fast_path = FastPath(structure)

    def list_runners(self) -> list[StepRunner]:
        return list(itertools.chain(*self.by_types.values()))


class RunnerCache:
    """The runners of one step. A lookup returns None if the call needs a new plan.

    Attributes:
      newest: The runner that was added last, if any.
    """

    def __init__(self, options: JitOptions, log: StepLog) -> None:
        self._options = options
        self._log = log
        self._by_structure: dict[CallStructure, _RunnerGroup] = {}
        self._fast_paths: Sequence[FastPath] = ()  # the most recently used comes first
        self.newest: StepRunner | None = None

    def find_repeated(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> RepeatedCall | None:
        """Recognizes a call for which :meth:`find_before_join` would repeat an exact match."""
        for fast_path in self._fast_paths:
            if repeated := fast_path.match(args, kwargs):
                self._prefer(fast_path)
                return repeated
        return None

    def find_exact(
        self, call: CallArguments, leaves: Sequence[Any], structure: CallStructure
    ) -> RunnerMatch | None:
        """Finds a runner that was added for leaves of exactly these types."""
        group, types = self._get_group_and_types(call, leaves, structure)
        return _match_shardings(group.by_types.get(types, ()), leaves)

    def find_before_join(
        self, call: CallArguments, leaves: Sequence[Any], structure: CallStructure
    ) -> RunnerMatch | None:
        """Finds an exact match, or else a runner that can join this local batch with the others.

        A new local size is not planned directly, because the processes may have unequal numbers of
        examples, or none. Only the joined batch shows whether a new plan is needed.
        """
        group, types = self._get_group_and_types(call, leaves, structure)
        if exact := _match_shardings(group.by_types.get(types, ()), leaves):
            if group.fast_path.remember(call, leaves, *exact):
                self._prefer(group.fast_path)
            return exact

        def can_join_batch(runner: StepRunner) -> bool:
            return (
                runner.processes.has_local_batches
                and runner.processes.has_host_data(leaves)
                and runner.has_types_up_to_batch_size(types)
            )

        return _match_shardings(filter(can_join_batch, group.list_runners()), leaves)

    def find_after_join(
        self, call: CallArguments, leaves: Sequence[Any], structure: CallStructure
    ) -> RunnerMatch | None:
        """Finds a runner whose program takes these leaves, which hold the global batch."""
        group, types = self._get_group_and_types(call, leaves, structure)
        # The keys of `by_types` may have local batch sizes, so they cannot be used here.
        matching = (runner for runner in group.list_runners() if runner.global_types == types)
        return _match_shardings(matching, leaves)

    def add(
        self,
        runner: StepRunner,
        call: CallArguments,
        leaves: Sequence[Any],
        structure: CallStructure,
    ) -> None:
        """Stores the runner for a call. It takes precedence over older ones for the same types."""
        self.newest = runner
        group, types = self._get_group_and_types(call, leaves, structure)
        group.by_types.setdefault(types, []).insert(0, runner)
        group.fast_path.forget()
        num_argument_kinds = sum(len(group.by_types) for group in self._by_structure.values())
        if num_argument_kinds == _MANY_PLANS:
            self._log(
                f"the step has been compiled for {_MANY_PLANS} kinds of arguments; each new shape "
                "and each new static value, such as a string in the batch or a changed attribute "
                "of a module, compiles it again"
            )

    def clear(self) -> None:
        """Forgets all runners."""
        self._by_structure.clear()
        self._fast_paths = ()
        self.newest = None

    def has_seen_local_batches(self) -> bool:
        """Checks whether the processes have passed different examples to any runner."""
        for group in self._by_structure.values():
            if any(runner.processes.has_local_batches for runner in group.list_runners()):
                return True
        return False

    def _prefer(self, fast_path: FastPath) -> None:
        others = [other for other in self._fast_paths if other is not fast_path]
        self._fast_paths = [fast_path, *others][:_MAX_FAST_PATHS]

    def _get_group_and_types(
        self, call: CallArguments, leaves: Sequence[Any], structure: CallStructure
    ) -> tuple[_RunnerGroup, LeafTypes]:
        """Returns the runners for this structure, and the types of these leaves."""
        try:
            group = self._by_structure.setdefault(structure, _RunnerGroup(structure))
            return group, get_leaf_types(leaves)
        except TypeError, AttributeError:  # For example, a static argument is not hashable.
            check_no_hijax(self._options.caller, call.select_by_name(range(len(call.args))))
            check_arguments(call, self._options)  # Raises an error that names the argument.
            raise


def _match_shardings(runners: Iterable[StepRunner], leaves: Sequence[Any]) -> RunnerMatch | None:
    """Returns the first runner whose plan is valid for the current shardings of the leaves."""
    for runner in runners:
        misplaced = runner.find_misplaced(leaves)
        if runner.may_move(leaves, misplaced) and runner.has_traced_specs(leaves):
            return runner, misplaced
    return None
