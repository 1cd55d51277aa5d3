"""The job metadata that a ``Trainer`` writes to the shared store when it trains as an island."""

import dataclasses
from collections.abc import Mapping
from typing import Any


@dataclasses.dataclass(frozen=True, kw_only=True)
class JobInfo:
    """The argument ``job_info`` of :meth:`jdml.Trainer.fit`.

    Attributes:
      shared, about, files: As for :func:`jdml.islands.run`.
      pooled: If given, the steps of the islands that split one corpus of ``jdml.text`` add up to
        the job's length. It is JSON whose entry ``fewest`` is the minimum number of sequential
        steps.
      private_weight: With a privacy budget, the weight of a step in a round; it must not depend on
        the data. By default it is ``tokens_per_step``, or else the expected batch size.
    """

    shared: Any = None
    about: Any = None
    files: Mapping[str, bytes] | None = None
    pooled: Mapping[str, Any] | None = None
    private_weight: int = 0
