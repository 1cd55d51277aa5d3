"""Decides which saved leaf fills each leaf of a whole training state; no array is read."""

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
"""The source of each leaf that is decided; None if it starts from its initial value."""


class StateMatch:
    """How the state of a step relates to a checkpoint.

    The described methods choose first. The rest of the chain is matched by its paths if these are
    the saved ones, and otherwise part by part. Everything outside the chain must have its path.

    Attributes:
      pairs: The step's methods, each with the saved one from which it goes on.
      replaced: The saved methods that the step lacks.
      saved_methods: The paths of all saved methods.
      is_described: Whether the checkpoint has recorded its methods.
      residuals: The paths of the state's residuals.
      sources: The source of each leaf that is read.
      moments: Adam's moments, if they pass to or from a method.
      initial: The leaves that start from their initial values.
      new_parts: The transformations that have only such leaves.
      unused: The saved leaves of the chain that nothing takes.
      model_weight: The saved leaf with each worker's weight in the mean of the models, if any.

    Raises:
      CheckpointMismatch: the checkpoint belongs to another model.
    """

    def __init__(
        self, metadata: Json, wanted: Mapping[str, Any], step: PreparedStep, policy: ResidualPolicy
    ) -> None:
        abstract, saved = step.abstract_state, metadata["leaves"]
        self.pairs, self.replaced = methods.pair_methods(metadata, step)
        former = [x.saved for x in self.pairs if x.saved] + self.replaced
        self._matcher = LeafMatcher(
            metadata,
            step,
            [path for x in former for path in x.field_paths(*x.sliced)],
            [path for _, x, _ in self.pairs for path in x.field_paths(*x.sliced)],
        )
        weights = (path for x in former for path in x.field_paths(x.model_weight))
        self.model_weight = next((x for x in weights if saved[x]["shape"]), None)
        self.saved_methods = [x.path for x in former if x.path]
        self.is_described = "methods" in metadata
        self.residuals = residual_paths(abstract)
        self._metadata, self._wanted = metadata, wanted
        reset = conversion.find_reset_leaves(metadata, self.residuals, policy)
        parts = chain.list_entries(abstract.opt_state, abstract.params)

        found = methods.match_fields(self.pairs, saved, parts, self._matcher)
        # The saved leaves that must be found under their own paths.
        fixed = [
            x for x in self._unmatched_saved_paths(found) if not is_below(x, self.saved_methods)
        ]
        if self._has_chain_changed(fixed, found):
            found |= self._match_by_entry(parts, found)
            fixed = [path for path in fixed if not chain.in_opt_state(path)]
        found |= self._match_by_path(fixed, {*found, *reset}, reset)
        self.moments = moments.find_moment_transfer(
            [part for part in parts if not any(map(found.get, part.leaves))],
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
        self.new_entries = [x for x in parts if x.fields and self.initial.issuperset(x.leaves)]
        self.sources = {path: x for path, x in found.items() if x and path not in reset}
        self.sources |= self._find_merged_param_sources()

    @property
    def saved_workers(self) -> int | None:
        """The number of workers that have saved the checkpoint, if it says or shows that."""
        if self.is_described:
            return int(self._metadata["methods"]["workers"])
        if counts := [x.saved.workers for x in self.sources.values() if x.saved.workers]:
            return max(counts)
        # Only a single worker saves its residuals and slices without a worker dim.
        gained = (
            x.is_redistributed and (path in self.residuals or x.target.sliced_dim is not None)
            for path, x in self.sources.items()
        )
        return 1 if any(gained) else None

    def _unmatched_saved_paths(self, found: SourceMap) -> list[str]:
        """The saved leaves that are not among these sources."""
        taken = {source.path for source in found.values() if source}
        return [path for path in self._metadata["leaves"] if path not in taken]

    def _has_chain_changed(self, fixed: Collection[str], found: SourceMap) -> bool:
        differing = set(fixed) ^ (self._wanted.keys() - found.keys())
        # Residuals and logs come and go with the workers and the codec.
        differing -= {*self.residuals, *self._metadata.get("residuals", ())}
        return any(chain.in_opt_state(x) and not conversion.is_branch_metric(x) for x in differing)

    def _match_by_entry(self, entries: Collection[chain.ChainEntry], found: SourceMap) -> SourceMap:
        """The rest of a chain that has changed."""
        free = [part for part in entries if found.keys().isdisjoint(part.leaves)]
        left = list(filter(chain.in_opt_state, self._unmatched_saved_paths(found)))
        moved = chain.match_entries(free, left, self._matcher.find_source, self.saved_methods)
        return {x: moved.get(x) for x in self._wanted if chain.in_opt_state(x) and x not in found}

    def _match_by_path(
        self, fixed: Collection[str], decided: set[str], reset: set[str]
    ) -> SourceMap:
        """All other leaves; raises ``CheckpointMismatch`` if one is left over on either side."""
        rest = drop_paths(self._wanted, decided)
        same: SourceMap = {x: source for x in rest if (source := self._matcher.find_source(x, x))}
        saved = {x: self._metadata["leaves"][x] for x in fixed if x not in same and x not in reset}
        # A step without any model state just leaves the saved one out.
        if not any(is_below(path, ["model_state"]) for path in self._wanted):
            saved = {path: x for path, x in saved.items() if not is_below(path, ["model_state"])}
        conversion.check_no_mismatch(saved, drop_paths(rest, same), self.residuals)
        return same

    def _find_merged_param_sources(self) -> dict[str, LeafSource]:
        """The parameters' sources, if the method that has joined the workers' models is gone."""
        found: dict[str, LeafSource] = {}
        if any(method.exchanges == "weights" for method in self.replaced):
            params = (path for path in self.sources if is_below(path, ["params"]))
            found = {path: self.sources[path]._replace(force_mean=True) for path in params}
        for path, result in find_saved_result_paths(self._metadata).items():
            if result in self.unused and (source := self._matcher.find_source(path, result)):
                found[path] = source
        return found
