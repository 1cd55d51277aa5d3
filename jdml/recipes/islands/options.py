"""The options ``--islands.*`` of ``jdml train`` and ``jdml finetune``.

Islands are independent machines or clusters that train one model. Each takes local steps and then
exchanges its weight changes through a shared folder or bucket (the store); one such cycle is a
round. Field docstrings are the text of ``--help``.
"""

import dataclasses
import math
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated, Literal

from jdml import islands
from jdml.aggregate.outer_settings import LEAST_EVERY, outer_advice
from jdml.islands.encoding.rules import CodecName
from jdml.recipes.options import Count, CountOrNone, Positive, Within

LOCKSTEP_EVERY = 30
"""The steps of a round with ``--islands.delay``."""


@dataclasses.dataclass(frozen=True)
class IslandOptions:
    """Trains one model together with jobs on other machines, through a folder or a bucket."""

    store: str | None = None
    """Folder, s3://bucket/prefix or gs://bucket/prefix that all islands share."""
    name: str | None = None
    """This island's name, such as home."""
    every: Count | Literal["auto"] = "auto"
    """Steps between two exchanges; auto: as in the job, or in fragments that suit the links.
    --every, --method and --codec apply within an island."""
    min: Count = 1
    """Number of islands below which this one waits for others."""
    rule: Literal["auto", "local", "diloco", "sparse"] = "auto"
    """auto: as in the job, or diloco with its defaults; local: the mean of the islands' changes;
    diloco: with outer momentum; sparse: 0.3 bits per weight, for a hundred rounds or more."""
    codec: CodecName | None = None
    """Compression of the changes of all rules but sparse, with error feedback; by default int4."""
    density: Annotated[float, Within(above=0, most=1)] | None = None
    """Share of the weights that sparse sends; by default 1/32."""
    outer_rate: Positive | None = None
    """Learning rate of a round; by default 1 for local, as --outer-rate for sparse, and for
    diloco what suits the islands and rounds."""
    outer_momentum: Annotated[float, Within(least=0, below=1)] | None = None
    """Nesterov momentum of diloco; by default what suits the islands and rounds."""
    delay: CountOrNone | None = None
    """Apply a round exactly this many steps after sending, which makes the job reproducible. By
    default it is applied when it arrives, and slower islands cut their rounds short."""
    grace: Positive = 30.0
    """Timeout in seconds for a silent island; it grows with long steps and rounds."""
    patience: Positive = 1800.0
    """Seconds for which a store that cannot be reached is waited for."""
    max_age: CountOrNone = 4
    """Work that has missed more exchanges than this is dropped."""
    anchor_every: Count | None = None
    """Exchanges of all weights between the stored models for newcomers; by default at least 8."""
    keep_all: bool = False
    """Keep all changes in the store, so that every round can be verified."""
    key: Path | None = None
    """File from jdml islands key, the same on all islands; it encrypts all objects in the store."""
    weight: Positive | None = None
    """Factor by which this island's tokens count; by default 1, or 4 / passes for data that is read
    more than four times."""
    require_privacy: bool = False
    """Reject islands without --privacy.epsilon; the island that creates the job decides this."""

    def __post_init__(self) -> None:
        def reject_if_set(names: list[str], why: str) -> None:
            for field in dataclasses.fields(self):
                if field.name in names and getattr(self, field.name) != field.default:
                    raise ValueError(f"--islands.{field.name.replace('_', '-')} {why}")

        if self.store is None:
            reject_if_set(
                list(vars(self)), "needs --islands.store, a folder or bucket that all share."
            )
            return
        if self.name is None:
            raise ValueError(
                "--islands.store needs --islands.name, a different one on each machine, such as "
                "home."
            )
        unused_by_rule = {
            "auto": ["density", "outer_momentum"],
            "local": ["density", "outer_momentum"],
            "diloco": ["density"],
            "sparse": ["codec", "outer_momentum"],
        }
        why = f"is not used by --islands.rule {self.rule_name}; leave it out, or give another rule."
        reject_if_set(unused_by_rule[self.rule_name], why)
        self.island()  # Constructing the settings validates them.

    @property
    def rule_name(self) -> str:
        """The outer update rule. An outer rate without an explicit rule selects ``local``."""
        return "local" if self.rule == "auto" and self.outer_rate else self.rule

    def island(self) -> islands.Island:
        """The settings for :func:`jdml.islands.run`; there must be a store."""
        assert self.store is not None
        assert self.name is not None
        codec, rate, momentum = self.codec or "int4", self.outer_rate, self.outer_momentum
        if self.rule == "sparse":
            rule = islands.sparse(self.density or 1 / 32, rate=rate or 1.0)
        elif self.rule_name == "local":
            rule = islands.dense(codec, rate or 1.0)
        else:
            rule = dataclasses.replace(islands.auto(codec), rate=rate, momentum=momentum)
        every = LOCKSTEP_EVERY if self.every == "auto" and self.delay is not None else self.every
        settings = {x.name: getattr(self, x.name) for x in dataclasses.fields(islands.Island)}
        settings |= {"store": os.path.expanduser(self.store), "every": every, "rule": rule}
        return islands.Island(**settings)

    def seed(self, seed: int) -> int:
        """Returns an island-specific shuffling seed, or ``seed`` itself if there is no store."""
        return seed if self.store is None else self.island().seed(seed)

    def warnings(self, num_steps: int) -> Iterator[str]:
        """Yields warnings on settings that have little effect or do not suit ``num_steps``."""
        if self.store is not None:
            island = self.island()
            rule = island.rule
            every = LEAST_EVERY if island.every == "auto" else island.every
            rounds = math.ceil(num_steps / every)
            is_sparse = rule.kind == "sparse"
            yield from outer_advice(
                rule.rate or 1.0,
                rule.momentum or 0.0,
                rounds,
                sparse=is_sparse,
                prefix="--islands.",
            )
            if is_sparse and self.weight is not None:
                yield (
                    f"--islands.weight {self.weight:g} does little with --islands.rule sparse: it "
                    "only counts where several islands send the same element, which is rare. It "
                    "has its full effect with the other rules."
                )
