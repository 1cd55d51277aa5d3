"""Passes Adam's moments between Optax's Adam and the methods that have an Adam of their own.

These methods stop updating the variance, so its bias correction counts fewer updates than steps.
Moments that leave one of them are rescaled as if every step had been an update. The method that
takes them does the reverse in its ``convert``, where its ``saved_settings`` are empty.
"""

from collections.abc import Collection, Mapping
from typing import NamedTuple

import jax

from jdml.aggregate.one_bit_adam import rescaled_variance
from jdml.train.saving.chain import ChainEntry
from jdml.train.saving.method_records import SavedMethod
from jdml.train.saving.methods import fields_below
from jdml.train.saving.worker_layouts import LeafMatcher, LeafSource, is_below

_ADAM_METHODS = ("one_bit_adam", "zero_one_adam")

VARIANCE_COUNT_KEY = "updates of the variance"
"""The path under which a saved count is read that has no place in the state."""


class MomentTransfer(NamedTuple):
    """Moments that have changed their owner.

    Attributes:
      path: The state that takes them.
      sources: The sources of its count, which comes first, and of its moments.
      former: The method that has saved them; None for Optax's Adam.
    """

    path: str
    sources: dict[str, LeafSource]
    former: SavedMethod | None

    @property
    def extra_sources(self) -> dict[str, LeafSource]:
        """What must be read beside the state."""
        if self.former is None or self.former.name != "zero_one_adam":
            return {}
        return {VARIANCE_COUNT_KEY: LeafSource(f"{self.former.path}/num_variances")}

    def rescale_second_moment(self, arrays: Mapping[str, jax.Array]) -> dict[str, jax.Array]:
        """The leaves of the second moment that need another scale."""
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
    """Gives the moments of an Adam that is gone to one that is new, if there are such.

    Args:
      parts: The parts of the chain that have no source.
      new, replaced: The methods that only the step has, and only the checkpoint.
      unused: The saved leaves that nothing has taken.
      divisions: Compares two leaves.
    """
    own = {x.path for x in new if x.name in _ADAM_METHODS}
    takers = [x for x in entries if x.path in own or x.name == "ScaleByAdamState"]
    givers: dict[str, SavedMethod | None] = {
        x.path: x for x in replaced if x.path and x.name in _ADAM_METHODS
    }
    tops = (path.removesuffix("/count") for path in unused if path.endswith("/count"))
    givers |= {x: None for x in tops if fields_below(x, unused) == {"count", "mu", "nu"}}
    for part, (top, former) in zip(takers, givers.items(), strict=False):
        count = f"{part.path}/{'steps' if part.path in own else 'count'}"
        paths = {count: f"{top}/{'steps' if former else 'count'}"}
        paths |= {
            part.path + x: top + x for x in sorted(part.fields) if is_below(x, ["/mu", "/nu"])
        }
        sources = {
            path: x for path, saved in paths.items() if (x := matcher.find_source(path, saved))
        }
        if sources.keys() == paths.keys():
            return MomentTransfer(part.path, sources, former)
    return None
