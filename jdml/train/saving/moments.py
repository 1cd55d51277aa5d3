"""Transfers Adam's moments when a resumed run switches between Adam, 1-bit Adam and 0/1 Adam.

The last two, called *methods* here, stop updating the variance (the second moment), so their bias
correction counts fewer updates than steps. A variance saved by one of them is rescaled as if every
step had updated it. A method that receives moments does the reverse in its ``convert``, which
recognizes this case by its empty ``saved_settings``.
"""

from collections.abc import Collection, Mapping
from typing import NamedTuple

import jax

from jdml.aggregate.one_bit_adam import rescaled_variance
from jdml.train.saving.chain import ChainEntry
from jdml.train.saving.leaves import is_below
from jdml.train.saving.method_records import SavedMethod
from jdml.train.saving.methods import fields_below
from jdml.train.saving.worker_layouts import LeafMatcher, LeafSource

_ADAM_METHODS = ("one_bit_adam", "zero_one_adam")

VARIANCE_COUNT_KEY = "updates of the variance"
"""A pseudo-path for reading the saved number of variance updates, which the new state lacks."""


class MomentTransfer(NamedTuple):
    """A transfer of saved moments to a different variant of Adam.

    Attributes:
      path: The path of the optimizer state that receives them.
      sources: The saved sources of its step count (the first entry) and of its moments.
      former: The method that saved them, or None for Optax's Adam.
    """

    path: str
    sources: dict[str, LeafSource]
    former: SavedMethod | None

    @property
    def extra_sources(self) -> dict[str, LeafSource]:
        """The saved leaves that are needed for rescaling, but are not part of the new state."""
        if self.former is None or self.former.name != "zero_one_adam":
            return {}
        return {VARIANCE_COUNT_KEY: LeafSource(f"{self.former.path}/num_variances")}

    def rescale_second_moment(self, arrays: Mapping[str, jax.Array]) -> dict[str, jax.Array]:
        """Returns the rescaled leaves of the second moment, or ``{}`` if none need rescaling."""
        if self.former is None or (settings := self.former.settings) is None:
            return {}
        steps = int(arrays[next(iter(self.sources))].max())
        updates = (
            int(arrays[VARIANCE_COUNT_KEY])
            if self.extra_sources
            else min(steps, settings["warmup_steps"])
        )
        nu = {x: arrays[x] for x in self.sources if is_below(x, [f"{self.path}/nu"])}
        return dict(rescaled_variance(nu, (settings["b2"], updates), (settings["b2"], steps)))


def find_moment_transfer(
    entries: Collection[ChainEntry],
    new: Collection[SavedMethod],
    replaced: Collection[SavedMethod],
    unused: Collection[str],
    matcher: LeafMatcher,
) -> MomentTransfer | None:
    """Pairs a removed variant of Adam with a newly added one, or returns None.

    Args:
      entries: The states in the current Optax chain that have no saved source.
      new: The methods that only the current step has.
      replaced: The methods that only the checkpoint has.
      unused: The paths of the unmatched saved leaves.
      matcher: Checks whether a saved leaf can restore a current one.
    """
    method_paths = {x.path for x in new if x.name in _ADAM_METHODS}
    receivers = [x for x in entries if x.path in method_paths or x.name == "ScaleByAdamState"]
    # Map each saved state's path to its method, or to None for Optax's Adam, which is recognized by
    # its fields.
    donors: dict[str, SavedMethod | None] = {
        x.path: x for x in replaced if x.path and x.name in _ADAM_METHODS
    }
    prefixes = (path.removesuffix("/count") for path in unused if path.endswith("/count"))
    donors |= {x: None for x in prefixes if fields_below(x, unused) == {"count", "mu", "nu"}}
    for entry, (prefix, former) in zip(receivers, donors.items(), strict=False):
        # Map current paths to saved ones. The step count is "steps" in a method, "count" in Optax.
        count = f"{entry.path}/{'steps' if entry.path in method_paths else 'count'}"
        paths = {count: f"{prefix}/{'steps' if former else 'count'}"}
        paths |= {
            entry.path + x: prefix + x for x in sorted(entry.fields) if is_below(x, ["/mu", "/nu"])
        }
        sources = {
            path: x for path, saved in paths.items() if (x := matcher.find_source(path, saved))
        }
        if sources.keys() == paths.keys():
            return MomentTransfer(entry.path, sources, former)
    return None
