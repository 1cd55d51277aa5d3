"""Decides from which saved leaf each leaf of a training state is restored, using only metadata.

This lets a run resume after its Optax chain has changed. Leaves are matched in this order:

1. The states of distributed training *methods*, such as DiLoCo, are matched field by field.
2. If the paths in the rest of the optimizer state have changed, each transformation's state (an
   *entry*) is matched by its structure.
3. All other leaves, including the parameters, must have the same path as in the checkpoint.
4. Leftover moments of Adam are transferred to a newly added variant of Adam.
5. If a method that merges weights was removed, the parameters start from its merged model.
"""

from collections.abc import Collection, Mapping
from typing import Any

from jdml.sharding.paths import drop_paths
from jdml.train.saving import chain, conversion, methods, moments
from jdml.train.saving.inputs import PreparedStep
from jdml.train.saving.record import Json
from jdml.train.saving.residuals import ResidualPolicy, residual_paths
from jdml.train.saving.worker_layouts import LeafMatcher, LeafSource, is_below
from jdml.train.step.method_results import find_saved_result_paths

SourceMap = dict[str, LeafSource | None]
"""The saved source of each leaf decided so far. None means that the leaf is initialized."""


class StateMatch:
    """The correspondence between a step's training state and a checkpoint.

    ``metadata`` describes the checkpoint, and ``wanted`` has the leaves to restore, by path.

    Attributes:
      pairs: The step's methods, each with the saved method from which it resumes.
      replaced: The saved methods that the step no longer has.
      saved_methods: The state paths of all saved methods.
      is_described: Whether the checkpoint contains descriptions of its methods.
      residuals: The paths of the state's error feedback residuals.
      sources: The saved source of each leaf that is read.
      moments: The transfer of moments between variants of Adam, if any.
      initial: The paths of the leaves that are initialized instead of restored.
      new_entries: The transformation states whose leaves are all initialized.
      unused: The paths of the saved optimizer leaves that are discarded.
      model_weight: The path of the saved per-worker weights for averaging the models, if any.

    Raises:
      CheckpointMismatch: the checkpoint belongs to another model.
    """

    def __init__(
        self, metadata: Json, wanted: Mapping[str, Any], step: PreparedStep, policy: ResidualPolicy
    ) -> None:
        abstract, saved = step.abstract_state, metadata["leaves"]
        self.pairs, self.replaced = methods.pair_methods(metadata, step)
        all_saved_methods = [x.saved for x in self.pairs if x.saved] + self.replaced
        # The lists are the saved and the current fields of which each worker holds only a slice.
        self._matcher = LeafMatcher(
            metadata,
            step,
            [path for x in all_saved_methods for path in x.field_paths(*x.sliced)],
            [path for _, x, _ in self.pairs for path in x.field_paths(*x.sliced)],
        )
        weights = (path for x in all_saved_methods for path in x.field_paths(x.model_weight))
        self.model_weight = next((x for x in weights if saved[x]["shape"]), None)
        self.saved_methods = [x.path for x in all_saved_methods if x.path]
        self.is_described = "methods" in metadata
        self.residuals = residual_paths(abstract)
        self._metadata = metadata
        reset = conversion.find_reset_leaves(metadata, self.residuals, policy)
        copied = metadata.get("copied", {})
        # Leaves from the script are zeros until the Trainer sets them.
        unsaved = {*metadata["filled"], *metadata.get("from_script", ()), *copied}
        self._wanted = drop_paths(wanted, unsaved)
        entries = [
            entry._replace(
                fields=frozenset(x for x in entry.fields if entry.path + x not in unsaved)
            )
            for entry in chain.list_entries(abstract.opt_state, abstract.params)
        ]

        # Step 1 of the module docstring: methods. ``found`` is a SourceMap that each step extends.
        found = methods.match_fields(self.pairs, saved, entries, self._matcher)
        # These saved leaves must have the same paths in the new state.
        fixed = [
            x for x in self._unmatched_saved_paths(found) if not is_below(x, self.saved_methods)
        ]
        # Step 2: entries, by structure.
        if self._has_chain_changed(fixed, found):
            found |= self._match_by_entry(entries, found)
            fixed = [path for path in fixed if not chain.in_opt_state(path)]
        # Step 3: equal paths.
        found |= self._match_by_path(fixed, {*found, *reset}, reset)
        # Step 4: Adam's moments.
        self.moments = moments.find_moment_transfer(
            [entry for entry in entries if not any(map(found.get, entry.leaves))],
            [x.current for x in self.pairs if x.saved is None],
            self.replaced,
            self._unmatched_saved_paths(found),
            self._matcher,
        )
        found |= self.moments.sources if self.moments else {}

        self.unused = [
            x
            for x in self._unmatched_saved_paths(found)
            if chain.in_opt_state(x) and x not in reset
        ]
        self.initial = {path for path, x in found.items() if x is None} - reset
        self.new_entries = [x for x in entries if x.fields and self.initial.issuperset(x.leaves)]
        self.sources = {path: x for path, x in found.items() if x and path not in reset}
        self.sources |= self._find_merged_param_sources()
        for path, saved_path in copied.items():
            if source := self._matcher.find_source(path, saved_path):
                self.sources[path] = source

    @property
    def saved_workers(self) -> int | None:
        """The number of workers that saved the checkpoint, or None if it cannot be inferred."""
        if self.is_described:
            return int(self._metadata["methods"]["workers"])
        if counts := [x.saved.workers for x in self.sources.values() if x.saved.workers]:
            return max(counts)
        # Only a single worker saves its residuals and slices without a worker dim.
        gained_worker_dim = (
            x.is_redistributed and (path in self.residuals or x.target.sliced_dim is not None)
            for path, x in self.sources.items()
        )
        return 1 if any(gained_worker_dim) else None

    def _unmatched_saved_paths(self, found: SourceMap) -> list[str]:
        """Returns the paths of the saved leaves that no source uses yet."""
        taken = {source.path for source in found.values() if source}
        return [path for path in self._metadata["leaves"] if path not in taken]

    def _has_chain_changed(self, fixed: Collection[str], found: SourceMap) -> bool:
        differing = set(fixed) ^ (self._wanted.keys() - found.keys())
        # Which residuals and branch metrics exist depends on the worker count and the codec.
        differing -= {*self.residuals, *self._metadata.get("residuals", ())}
        return any(chain.in_opt_state(x) and not conversion.is_branch_metric(x) for x in differing)

    def _match_by_entry(self, entries: Collection[chain.ChainEntry], found: SourceMap) -> SourceMap:
        """Matches the remaining optimizer leaves by the structure of each entry."""
        unmatched = [entry for entry in entries if found.keys().isdisjoint(entry.leaves)]
        available = list(filter(chain.in_opt_state, self._unmatched_saved_paths(found)))
        masks = chain.compare_masks(unmatched, available)
        available = [path for path in available if path not in masks.lost]
        moved = chain.match_entries(
            masks.kept, available, self._matcher.find_source, self.saved_methods
        )
        return {x: moved.get(x) for x in self._wanted if chain.in_opt_state(x) and x not in found}

    def _match_by_path(
        self, fixed: Collection[str], decided: set[str], reset: set[str]
    ) -> SourceMap:
        """Matches the remaining leaves by path. Raises ``CheckpointMismatch`` on any leftovers."""
        rest = drop_paths(self._wanted, decided)
        same: SourceMap = {x: source for x in rest if (source := self._matcher.find_source(x, x))}
        saved = {x: self._metadata["leaves"][x] for x in fixed if x not in same and x not in reset}
        # A step without any model state just leaves the saved one out.
        if not any(is_below(path, ["model_state"]) for path in self._wanted):
            saved = {path: x for path, x in saved.items() if not is_below(path, ["model_state"])}
        conversion.check_no_mismatch(saved, drop_paths(rest, same), self.residuals)
        return same

    def _find_merged_param_sources(self) -> dict[str, LeafSource]:
        """Returns new sources for the parameters if the method that merged them was removed.

        The parameters then start from the model that the method stored, or else the workers' mean.
        """
        sources: dict[str, LeafSource] = {}
        if any(method.exchanges == "weights" for method in self.replaced):
            params = (path for path in self.sources if is_below(path, ["params"]))
            sources = {path: self.sources[path]._replace(force_mean=True) for path in params}
        for path, result in find_saved_result_paths(self._metadata).items():
            if result in self.unused and (source := self._matcher.find_source(path, result)):
                sources[path] = source
        return sources
