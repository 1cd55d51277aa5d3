"""Restores a state for a script that may have changed since the checkpoint was saved.

The optimizer, the distributed training methods (such as DiLoCo), the hyperparameters and the number
of workers may all differ. ``restore`` builds a ``ScriptChanges`` from the checkpoint's
metadata, reads the arrays that its ``conversion`` asks for, and calls ``apply`` to initialize the
remaining leaves and report the differences.
"""

import posixpath
from collections.abc import Callable, Collection, Iterable

import jax
import jax.numpy as jnp
import numpy as np

from jdml._typing import PyTree
from jdml.aggregate.description import Resume
from jdml.aggregate.elastic_average import ElasticAverageState
from jdml.migrations.checkpoints import migrate_trainer_state, migrate_tree
from jdml.runtime.warn import warn_once_per_job
from jdml.runtime.warning_categories import CheckpointWarning
from jdml.sharding.multihost.arrays import put_local_shards, to_host
from jdml.sharding.paths import leaves_with_paths
from jdml.step.layout.offload import fetch_eagerly
from jdml.train.saving import chain, change_messages, leaves
from jdml.train.saving.conversion import CheckpointMismatch
from jdml.train.saving.inputs import ScriptInputs
from jdml.train.saving.leaves import is_below
from jdml.train.saving.method_converters import Arrays, run_converter
from jdml.train.saving.methods import MethodPair, fields_below
from jdml.train.saving.optimizer_match import find_optimizers
from jdml.train.saving.record import Json
from jdml.train.saving.residuals import ResidualPolicy
from jdml.train.saving.state_match import StateMatch
from jdml.train.saving.target import CreateLeaves
from jdml.train.saving.trained_model import has_custom_workers
from jdml.train.saving.worker_states import WorkerState


class ScriptChanges:
    """The differences between a checkpoint and the state to restore.

    Args:
      name: The checkpoint's description in messages.
      metadata: Its metadata record.
      tree: The state to restore, with shardings.
      workers: Its workers and methods, if they are known.
      inputs: The script's inputs, if the state is a whole one from ``init_state.abstract``.
      policy: The policy for restoring error feedback residuals.
      per_worker: The paths of further leaves that have a worker dim.

    Attributes:
      conversion: The plan for all leaves that are not newly initialized.

    Raises:
      CheckpointMismatch: the checkpoint does not fit the state.
    """

    def __init__(
        self,
        name: str,
        metadata: Json,
        tree: PyTree,
        workers: WorkerState | None,
        inputs: ScriptInputs | None,
        policy: ResidualPolicy,
        per_worker: Collection[str],
    ) -> None:
        paths = leaves.by_path(tree).keys()
        is_trainer = inputs is not None and inputs.step.rules_version is not None
        metadata = (migrate_trainer_state if is_trainer else migrate_tree)(metadata, paths)
        if inputs is None:
            metadata = _adapt_to_tree(name, metadata, tree, paths, workers is not None)
        elif reason := inputs.describe_mismatch(metadata):
            raise CheckpointMismatch(reason)
        self._name = name
        self._metadata = metadata
        self._workers = workers
        self._inputs = inputs
        self._match = StateMatch(metadata, tree, workers, policy, inputs is None, per_worker)
        self.conversion = self._match.conversion

    def apply(
        self, arrays: Arrays, create_leaves: CreateLeaves, log: Callable[[str], None]
    ) -> Arrays:
        """Returns the full state by path, given the converted arrays, and reports each change.

        In order, it initializes new leaves, rescales a transferred second moment, runs each
        method's ``convert``, and applies the hyperparameters that the script has changed.

        Changes that may harm the run are warnings. The others are passed to ``log``.
        """
        match = self._match
        starts = {entry: self._count_updates(entry, arrays) for entry in match.new_entries}
        arrays = arrays | self._initialize(starts, arrays, create_leaves)
        if transfer := match.moments:
            on_device = fetch_eagerly(
                {path: arrays[path] for path in transfer.sources | transfer.extra_sources}
            )
            arrays |= self._place(transfer.rescale_second_moment(on_device))
        messages = [*self._metadata["notes"], *change_messages.describe_worker_changes(match)]
        if self._inputs:
            messages += change_messages.describe_conversions(self.conversion)
        messages += change_messages.describe_method_changes(match, self._workers is not None)
        for pair in match.pairs:
            arrays |= self._convert_method(pair, arrays, messages.append)
        for root in match.changed_optimizers:
            message = change_messages.describe_optimizer(match, root, starts)
            unused = change_messages.find_unused_leaves(match, root)
            # A strict match has checked that it is the same optimizer, so scalars do not matter.
            if any(self._inputs or match.matcher.is_saved_array(path) for path in unused):
                warn_once_per_job(f"restore: {message}.", CheckpointWarning)
            elif message:
                messages.append(message)
        if self._inputs:
            arrays |= self._compare_inputs(self._inputs, arrays, messages)
        for message in messages:
            log(message)
        return arrays

    def _place(self, arrays: Arrays) -> Arrays:
        wanted = self._match.wanted
        return {path: jax.device_put(x, wanted[path].sharding) for path, x in arrays.items()}

    def _initialize(
        self, starts: dict[chain.ChainEntry, int], restored: Arrays, create_leaves: CreateLeaves
    ) -> Arrays:
        """Returns the leaves that were not restored. New schedules begin at their ``starts``."""
        wanted = self._match.wanted
        new = {}
        for entry, start in starts.items():
            for path in entry.leaves if entry.counts_steps else ():
                count = np.full(wanted[path].shape, start, wanted[path].dtype)
                new[path] = put_local_shards(count, wanted[path].sharding)
        missing = self._match.initial - new.keys()
        if missing:
            new |= create_leaves({x: like for x, like in wanted.items() if x in missing}, restored)
        return new

    def _count_updates(self, entry: chain.ChainEntry, restored: Arrays) -> int:
        """Reads an optimizer's own counter if possible, as a loop may number its saves by epoch."""
        root = next(x for x in self._match.optimizers if is_below(entry.path, [x]))
        methods = [pair.current.path for pair in self._match.pairs if pair.current.path]
        counters = []
        for path in self._match.sources:
            if path.endswith("/count") and is_below(path, [root]) and not is_below(path, methods):
                counters.append(path)
        # A tuple of two optimizers looks like one chain, so the nearest counter comes first.
        counters.sort(key=lambda path: -len(posixpath.commonpath([path, entry.path])))
        if root.rpartition("/")[2] == chain.ROOT:  # as in TrainState and nnx.Optimizer
            counters.insert(0, root.removesuffix(chain.ROOT) + "step")
        for path in counters:
            if path in restored and restored[path].dtype.kind in "iu":
                return int(np.max(to_host(restored[path])))
        return int(self._metadata["step"])

    def _convert_method(
        self, pair: MethodPair, arrays: Arrays, log: Callable[[str], None]
    ) -> Arrays:
        """Calls a method's ``convert`` on its restored state, and returns the changed leaves."""
        match, method = self._match, pair.method
        has_moments = match.moments is not None and match.moments.path == pair.current.path
        if not (method.description.convert and method.path and (pair.saved or has_moments)):
            return {}
        assert self._workers is not None
        resume = Resume(
            match.saved_workers,
            match.num_workers,
            pair.saved.settings if pair.saved else {},
            fields_below(pair.current.path, match.initial),
            None,
            log,
            fields_below(pair.saved and pair.saved.path, match.unused),
            frozenset(pair.changed_settings),
        )
        return self._place(run_converter(self._workers, method, arrays, resume))

    def _compare_inputs(self, inputs: ScriptInputs, arrays: Arrays, messages: list[str]) -> Arrays:
        """Reports the script's changed inputs; returns the hyperparameters that take its value."""
        # A method with a convert function handles its scalars itself, such as ADMM's penalty.
        converted = {x.current.path for x in self._match.pairs if x.method.description.convert}
        saved_paths = {}
        for path, source in self._match.sources.items():
            if path.rpartition("/")[0] not in converted:
                saved_paths[path] = source.path
        updated, setting_messages = inputs.compare_settings(self._metadata, arrays, saved_paths)
        messages += setting_messages + inputs.describe_overridden_inputs(self._metadata)
        if frozen := inputs.describe_unverified_frozen(self._metadata):
            warn_once_per_job(
                f"The {self._name} was trained with other values of the frozen weights {frozen}, "
                "and does not record whether only their rounding differs. The run continues with "
                "the given ones; if that is not intended, pass the former weights.",
                CheckpointWarning,
            )
        # Copied, because the state is donated to the step.
        return self._place({path: jnp.copy(inputs.settings[path]) for path in updated})


def _adapt_to_tree(
    name: str, metadata: Json, tree: PyTree, paths: Collection[str], has_workers: bool
) -> Json:
    """Returns the record for a user's own tree, which may ask for only a part of the leaves."""
    saved = metadata["leaves"]
    missing = {path for path in paths if path not in saved}
    # Either side may lack the velocity of elastic averaging, which depends on its momentum=.
    filled = metadata["filled"] | dict.fromkeys(_find_velocity_paths(tree, missing, True), 0)
    missing -= filled.keys()
    if left_out := _find_velocity_paths(tree, saved, False):
        warn_once_per_job(
            f"The {name} has a velocity of elastic averaging, which is left out; pass "
            "elastic_average(..., momentum=) to keep it.",
            CheckpointWarning,
        )
    # A request that lacks some top-level entries is a partial restore (`<` tests for a proper
    # subset). Any other request must have all leaves of the checkpoint.
    if _get_top_level_keys(set(paths) - filled.keys()) < _get_top_level_keys(saved):
        _check_empty_lists(tree, saved)
        changed = [x for x in find_optimizers(tree) if any(is_below(y, [x]) for y in missing)]
        left_out |= {path for path in saved if path not in paths and not is_below(path, changed)}
    metadata = metadata | {"filled": filled, "left_out": left_out}
    if has_custom_workers(metadata) or (has_workers and "methods" in metadata):
        return metadata
    # The workers of a step's state are converted only for a state that knows its methods.
    return metadata | {"inputs": {"per_worker": [], "results": []}}


def _get_top_level_keys(paths: Iterable[str]) -> set[str]:
    return {path.split("/")[0] for path in paths}


def _check_empty_lists(tree: PyTree, saved: Json) -> None:
    """Raises for a list that had grown when it was saved, and would seem to be left out."""
    for path, node in leaves_with_paths(tree, is_leaf=lambda x: isinstance(x, list) and not x):
        if isinstance(node, list) and any(name.startswith(f"{path}/") for name in saved):
            raise ValueError(
                f"restore: {path!r} is an empty list, but the checkpoint has entries for it. Pass "
                "a list of that length, or leave it out; restore(None) reads everything. Save a "
                "list that grows as `data`."
            )


def _find_velocity_paths(tree: PyTree, paths: Iterable[str], in_tree: bool) -> set[str]:
    """Returns the ``paths`` under the ``velocity`` of an elastic averaging state in ``tree``.

    With ``in_tree``, only states that have a velocity count; otherwise only states without one.
    """
    fields = tuple(
        f"{path}/velocity/".removeprefix("<root>/")
        for path, node in leaves_with_paths(tree, lambda x: isinstance(x, ElasticAverageState))
        if isinstance(node, ElasticAverageState) and bool(jax.tree.leaves(node.velocity)) == in_tree
    )
    return {path for path in paths if f"{path}/".startswith(fields)}
