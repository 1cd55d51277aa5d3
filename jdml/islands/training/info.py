"""What a ``Trainer`` that is an island tells the store about its job."""

import dataclasses
from collections.abc import Mapping
from typing import Any


@dataclasses.dataclass(frozen=True, kw_only=True)
class JobInfo:
    """The argument ``job_info`` of :meth:`jdml.Trainer.fit`.

    Attributes:
      shared, about, files: As for :func:`jdml.islands.run`.
      pooled: If given, islands that divide one corpus of ``jdml.text`` share the job's steps. It is
        JSON whose entry ``fewest`` is the number of steps that the model takes in a row at least.
      private_weight: With a privacy budget, the weight of a step in a round; it must not follow the
        data. By default it is ``tokens_per_step``, or else the expected batch size.
    """

    shared: Any = None
    about: Any = None
    files: Mapping[str, bytes] | None = None
    pooled: Mapping[str, Any] | None = None
    private_weight: int = 0
