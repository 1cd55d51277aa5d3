"""Decides from which saved leaf each leaf of a state is restored, using only metadata.

This lets a run resume after its optimizer or its number of workers has changed. Leaves are matched
in this order:

1. The states of methods, such as DiLoCo, are matched field by field.
2. If the paths in the rest of an optimizer's state have changed, each entry is matched by its
   structure.
3. All other leaves, including the parameters, must have the same path as in the checkpoint.
4. Leftover moments of Adam are transferred to a newly added variant of Adam.
5. If a method that merges weights was removed, the parameters start from its merged model.

A training step can initialize any part of its state, so its run keeps whatever matches. A user's
own tree is matched *strictly*: its chains may gain or lose transformations, but another optimizer
is an error. A strict match skips step 4.
"""

from collections.abc import Collection

from jdml._typing import PyTree
from jdml.sharding.paths import drop_paths
from jdml.train.saving import chain, conversion, leaves, methods, moments, optimizer_match
from jdml.train.saving.leaves import is_below
from jdml.train.saving.record import Json
from jdml.train.saving.residuals import ResidualPolicy, residual_paths
from jdml.train.saving.trained_model import find_params, find_results
from jdml.train.saving.worker_layouts import LeafMatcher, LeafSource
from jdml.train.saving.worker_states import WorkerState

SourceMap = dict[str, LeafSource | None]
"""The saved source of each leaf decided so far. None means that the leaf is initialized."""


class StateMatch:
    """The correspondence between a state and a checkpoint.

    Args:
      metadata: The checkpoint's record. Its entry ``left_out`` lists saved leaves that need no
        counterpart; ``jdml.migrations.checkpoints`` describes other optional entries.
      tree: The state to restore, with shardings.
      workers: Its workers and methods, if they are known.
      policy: The policy for restoring error feedback residuals.
      is_strict: Whether another optimizer is an error.
      per_worker: The paths of further leaves that have a worker dim.

    Attributes:
      wanted: The leaves of the state, by path.
      pairs: The state's methods, each with the saved method from which it resumes.
      replaced: The saved methods that the state no longer has.
      saved_methods: The state paths of all saved methods.
      is_described: Whether the checkpoint contains descriptions of its methods.
      optimizers: The entries of each Optax state, by its path.
      changed_optimizers: The paths of those states that were matched by structure.
      sources: The saved source of each leaf that is read.
      moments: The transfer of moments between variants of Adam, if any.
      initial: The paths of the leaves that are initialized instead of restored.
      new_entries: The transformation states whose leaves are all initialized.
      unused: The paths of the saved optimizer leaves that are discarded.
      results: The paths of the parameters that start from a former method's result.
      num_workers, saved_workers: The numbers of workers of the state and of the checkpoint.
      conversion: The plan for all leaves that are not initialized.

    Raises:
      CheckpointMismatch: the checkpoint belongs to another model, or to another optimizer.
    """

    def __init__(
        self,
        metadata: Json,
        tree: PyTree,
        workers: WorkerState | None,
        policy: ResidualPolicy,
        is_strict: bool,
        per_worker: Collection[str] = (),
    ) -> None:
        self.wanted = leaves.by_path(tree)
        self.is_described = "methods" in metadata
        self._metadata = metadata
        self._saved = drop_paths(metadata["leaves"], set(metadata.get("left_out", ())))
        copied = metadata.get("copied", {})
        filled = metadata.get("filled", {})
        # Leaves from the script are zeros until the Trainer sets them.
        unsaved = {*filled, *metadata.get("from_script", ()), *copied}
        self._unmatched = drop_paths(self.wanted, unsaved)
        self.optimizers = optimizer_match.list_entries_by_optimizer(tree, unsaved)
        entries = [entry for group in self.optimizers.values() for entry in group]

        params = find_params(metadata)  # A layer may be called "residual" too.
        self._residuals = residual_paths(tree) - params
        self._any_residuals = self._residuals | set(metadata.get("residuals", ())) - params
        reset = self._any_residuals if policy == "reset" else frozenset[str]()
        self.pairs, self.replaced = methods.pair_methods(metadata, self.wanted, workers)
        saved_methods = [pair.saved for pair in self.pairs if pair.saved] + self.replaced
        self.saved_methods = [method.path for method in saved_methods if method.path]
        guessed = {*self._residuals, *per_worker} if is_strict else None
        self.matcher = LeafMatcher(metadata, saved_methods, self.wanted, workers, guessed)

        # Step 1 of the module docstring. In a strict match, a new method is an entry like others.
        self._found: SourceMap = {}
        pairs = [pair for pair in self.pairs if pair.saved or not is_strict]
        self._add(methods.match_fields(pairs, self._saved, self._unmatched, entries, self.matcher))
        # Step 2: entries, by structure.
        self.changed_optimizers = self._find_changed_optimizers()
        matches = list(map(self._match_by_entry, self.changed_optimizers))
        # Step 3: equal paths.
        self._match_by_path(reset, is_strict)
        # Step 4: Adam's moments.
        self.moments = None if is_strict else self._match_moments(entries)

        parts = [*self.optimizers, *self.saved_methods]
        self.unused = [x for x in self._list_unused() if is_below(x, parts) and x not in reset]
        self.initial = {path for path, source in self._found.items() if source is None} - reset
        self.sources = {path: x for path, x in drop_paths(self._found, reset).items() if x}
        self.num_workers = workers.num_workers if workers else self._count_guessed_workers()
        self.saved_workers = self._count_saved_workers() or self.num_workers
        gained = [entry for match in matches for entry in match.gained if entry not in entries]
        self.new_entries = [x for x in entries + gained if self.initial.issuperset(x.leaves)]
        if is_strict:
            self._drop_optional(workers is not None and self.saved_workers != self.num_workers)
            self._check_same_optimizers(matches)
        # Step 5: the merged model.
        self.results = self._use_merged_model(params)
        for path, saved_path in copied.items():
            if source := self.matcher.find_source(path, saved_path):
                self.sources[path] = source

        extra_sources = self.moments.extra_sources if self.moments else {}
        extra_leaves = {path: self.wanted["step"] for path in extra_sources}
        weights = [path for x in saved_methods for path in x.field_paths(x.model_weight)]
        self.conversion = conversion.RestorePlan(
            metadata["leaves"],
            drop_paths(self.wanted, self.initial) | extra_leaves,
            self.sources | extra_sources,
            self._residuals,
            policy,
            next((x for x in weights if metadata["leaves"].get(x, {}).get("shape")), None),
            params,
            filled,
        )

    def _add(self, found: SourceMap) -> None:
        self._found |= found
        self._unmatched = drop_paths(self._unmatched, found)

    def _list_unused(self) -> list[str]:
        """Returns the paths of the saved leaves that no source uses yet."""
        taken = {source.path for source in self._found.values() if source}
        return [path for path in self._saved if path not in taken]

    def _find_changed_optimizers(self) -> list[str]:
        unused = set(self._list_unused())
        lost = {x for x in unused - self._unmatched.keys() if not is_below(x, self.saved_methods)}
        # Which residuals and branch metrics exist depends on the worker count and the codec.
        differing = (lost | (self._unmatched.keys() - unused)) - self._any_residuals
        paths = [path for path in differing if not conversion.is_branch_metric(path)]
        return [root for root in self.optimizers if any(is_below(x, [root]) for x in paths)]

    def _match_by_entry(self, root: str) -> optimizer_match.OptimizerMatch:
        """Matches the remaining leaves of one optimizer by the structure of each entry."""
        entries = [x for x in self.optimizers[root] if self._found.keys().isdisjoint(x.leaves)]
        available = [path for path in self._list_unused() if is_below(path, [root])]
        match = optimizer_match.match_optimizer(
            entries, available, self.matcher, self.saved_methods
        )
        self._add({x: match.sources.get(x) for x in self._unmatched if is_below(x, [root])})
        return match

    def _match_by_path(self, reset: Collection[str], is_strict: bool) -> None:
        """Matches the remaining leaves by path. Raises ``CheckpointMismatch`` on any leftovers."""
        rest = drop_paths(self._unmatched, reset)
        self._add({path: x for path in rest if (x := self.matcher.find_source(path, path))})
        rest = drop_paths(rest, self._found)
        may_lose = [*self.saved_methods, *self.changed_optimizers]
        # A step without any model state just leaves the saved one out.
        if not is_strict and not any(is_below(path, ["model_state"]) for path in self.wanted):
            may_lose.append("model_state")
        unused = [path for path in self._list_unused() if path not in reset]
        lost = [path for path in unused if path in rest or not is_below(path, may_lose)]
        # Only some numbers of workers have branch metrics.
        branch_metrics = set(filter(conversion.is_branch_metric, rest.keys() ^ lost))
        if {*rest, *lost} - branch_metrics:
            if is_strict:  # A lost method explains more than the leaves of its successor do.
                lost += [path for path in unused if is_below(path, self.saved_methods)]
            raise self._make_mismatch(set(lost) - branch_metrics, rest.keys() - branch_metrics)

    def _match_moments(self, entries: list[chain.ChainEntry]) -> moments.MomentTransfer | None:
        transfer = moments.find_moment_transfer(
            [entry for entry in entries if not any(map(self._found.get, entry.leaves))],
            [pair.current for pair in self.pairs if pair.saved is None],
            self.replaced,
            self._list_unused(),
            self.matcher,
        )
        if transfer:
            self._found |= transfer.sources
        return transfer

    def _count_guessed_workers(self) -> int:
        return max((source.target.workers or 1 for source in self.sources.values()), default=1)

    def _count_saved_workers(self) -> int | None:
        """Returns the number of workers that saved the checkpoint; None if it is unknown."""
        if self.is_described:
            return int(self._metadata["methods"]["workers"])
        if counts := [x.saved.workers for x in self.sources.values() if x.saved.workers]:
            return max(counts)
        # Only a single worker saves its residuals and slices without a worker dim.
        gained_worker_dim = (
            x.is_redistributed and (path in self._residuals or x.target.sliced_dim is not None)
            for path, x in self.sources.items()
        )
        return 1 if any(gained_worker_dim) else None

    def _drop_optional(self, has_other_workers: bool) -> None:
        """Lets leaves come and go that only some numbers of workers have. New ones are zeros."""
        differing = self.initial.symmetric_difference(self.unused)
        optional = set(filter(conversion.is_branch_metric, differing))
        if has_other_workers:
            optional |= differing & self._any_residuals
        self.initial -= optional
        self.unused = [path for path in self.unused if path not in optional]
        self.new_entries = [x for x in self.new_entries if optional.isdisjoint(x.leaves)]

    def _check_same_optimizers(self, matches: list[optimizer_match.OptimizerMatch]) -> None:
        """Raises if a method gains or loses state, or if a chain has become another optimizer."""
        initialized = {path for x in self.new_entries if not x.is_jdml for path in x.leaves}
        is_same = self.initial <= initialized
        unused = set(self.unused).difference(*(match.lost for match in matches))
        kept_methods = [x.saved.path for x in self.pairs if x.saved and x.saved.path]
        for path in unused:
            # A scalar inside a method that stays may be the count of an inner schedule.
            if self.matcher.is_saved_array(path) or not is_below(path, kept_methods):
                is_same &= not is_below(path, self.saved_methods)
                is_same &= path not in self._any_residuals
        for root, match in zip(self.changed_optimizers, matches, strict=True):
            loses_arrays = any(
                self.matcher.is_saved_array(x) for x in unused if is_below(x, [root])
            )
            entries = self.optimizers[root]
            is_same &= match.is_same_optimizer(entries, self.initial, loses_arrays, self.matcher)
        if not is_same:
            raise self._make_mismatch(set(self.unused), self.initial)

    def _make_mismatch(
        self, lost: Collection[str], new: Collection[str]
    ) -> conversion.CheckpointMismatch:
        saved = {path: info for path, info in self._saved.items() if path in lost}
        wanted = {path: leaf for path, leaf in self.wanted.items() if path in new}
        reason = conversion.describe_mismatch(saved, wanted, self._residuals, self.optimizers)
        return conversion.CheckpointMismatch(reason)

    def _use_merged_model(self, params: Collection[str]) -> set[str]:
        """Changes the sources of the parameters if the method that merged them is gone.

        They then start from the model that the method stored, or else from the workers' mean.
        Returns the paths of the former.
        """
        if any(method.exchanges == "weights" for method in self.replaced):
            for path in self.sources.keys() & params:
                self.sources[path] = self.sources[path]._replace(force_mean=True)
        taken = {source.path for source in self.sources.values()}
        results = set()
        for path, result in find_results(self._metadata).items():
            if path not in self.sources or result in taken:
                continue
            # A model without workers is the trained one, even if it is read without its optimizer.
            own = self.sources[path]
            is_merged = result in self.unused or (own.saved.workers and not own.target.workers)
            if is_merged and (source := self.matcher.find_source(path, result)):
                self.sources[path] = source
                results.add(path)
        return results
