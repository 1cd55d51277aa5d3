"""Decides which saved leaf fills each leaf of a whole training state; no array is read."""

from collections.abc import Collection, Mapping
from typing import Any

from jdml.sharding.paths import drop_paths
from jdml.train.saving import chain, conversion, methods
from jdml.train.saving.divisions import Source, StateDivisions, is_below
from jdml.train.saving.inputs import PreparedStep
from jdml.train.saving.record import Json
from jdml.train.saving.residuals import ResidualPolicy, residual_paths
from jdml.train.step.results import saved_result_paths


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
      initial: The leaves that start from their initial values.
      new_parts: The transformations that have only such leaves.
      unused: The saved leaves of the chain that nothing takes.
      model_weight: The saved leaf with each worker's weight in the mean of the models, if any.

    Raises:
      CheckpointMismatch: the checkpoint belongs to another model.
    """

    def __init__(
        self, about: Json, wanted: Mapping[str, Any], step: PreparedStep, policy: ResidualPolicy
    ) -> None:
        abstract, saved = step.abstract_state, about["leaves"]
        self.pairs, self.replaced = methods.pair_methods(about, step)
        former = [x.saved for x in self.pairs if x.saved] + self.replaced
        self._divisions = StateDivisions(
            about,
            step,
            [path for x in former for path in x.paths_of(*x.sliced)],
            [path for _, x, _ in self.pairs for path in x.paths_of(*x.sliced)],
        )
        weights = (path for x in former for path in x.paths_of(x.model_weight))
        self.model_weight = next((x for x in weights if saved[x]["shape"]), None)
        self.saved_methods = [x.path for x in former if x.path]
        self.is_described = "methods" in about
        self.residuals = residual_paths(abstract)
        reset = conversion.reset_leaves(about, self.residuals, policy)
        parts = chain.parts_of(abstract.opt_state, abstract.params)

        found = methods.match_fields(self.pairs, saved, parts, self._divisions)
        left = drop_paths(saved, {x.path for x in found.values() if x})
        own = {path: x for path, x in left.items() if not is_below(path, self.saved_methods)}
        rest = drop_paths(wanted, found)
        # Residuals and logs come and go with the workers and the codec.
        differing = (own.keys() ^ rest.keys()) - self.residuals - set(about.get("residuals", ()))
        if any(chain.in_chain(x) and not conversion.is_logged_branch(x) for x in differing):
            parts = [x for x in parts if found.keys().isdisjoint(x.leaves)]
            in_chain = list(filter(chain.in_chain, left))
            moved = chain.match(parts, in_chain, self._divisions.source, self.saved_methods)
            found |= {path: moved.get(path) for path in rest if chain.in_chain(path)}
            own = {path: x for path, x in own.items() if not chain.in_chain(path)}
        if not any(path.split("/")[0] == "model_state" for path in wanted):
            own = {path: x for path, x in own.items() if path.split("/")[0] != "model_state"}
        rest = drop_paths(wanted, {*found, *reset})
        same = {x: source for x in rest if (source := self._divisions.source(x, x))}
        conversion.check_nothing_differs(
            drop_paths(own, {*same, *reset}), drop_paths(rest, same), self.residuals
        )

        sources = {path: x for path, x in found.items() if x} | same
        taken = {x.path for x in sources.values()} | reset
        self.sources = drop_paths(sources | self._of_former_model(about, sources, taken), reset)
        self.initial = [x for x, source in found.items() if source is None and x not in reset]
        self.unused = [x for x in saved if chain.in_chain(x) and x not in taken]
        self.new_parts = [x for x in parts if x.fields and set(x.leaves) <= set(self.initial)]

    def _of_former_model(
        self, about: Json, sources: Mapping[str, Source], taken: Collection[str]
    ) -> dict[str, Source]:
        """The parameters' sources, if the method that has joined the workers' models is gone."""
        found: dict[str, Source] = {}
        if any(method.exchanges == "weights" for method in self.replaced):
            params = (path for path in sources if is_below(path, ["params"]))
            found = {path: sources[path]._replace(merges=True) for path in params}
        for path, result in saved_result_paths(about).items():
            if result not in taken and (source := self._divisions.source(path, result)):
                found[path] = source
        return found
