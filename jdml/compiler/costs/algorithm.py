"""The distributed training algorithms that the planner can model.

An algorithm determines how data-parallel workers synchronize. The planner needs its memory and
traffic for predictions, and its Optax chain to compile a representative step.
"""

import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import optax

from jdml.aggregate import average_params, mean_gradients
from jdml.communicate import error_feedback
from jdml.communicate.codecs import Codec, int4, int8, one_bit
from jdml.communicate.compression import Compression
from jdml.communicate.cost import Link, collective_cost

CODECS: dict[str, Any] = {"int8": int8, "int4": int4, "one_bit": one_bit}
NAMES = ("exact", *CODECS, "local_sgd:EVERY", "diloco:EVERY")
_NO_LINK = Link(0.0, 1.0)  # only the number of bytes is needed


@dataclass(frozen=True)
class Algorithm:
    """A method of synchronizing data-parallel workers.

    Attributes:
      name: The name as given on the command line.
      every: Number of steps from one exchange to the next.
      codec: Compression of the exchange; None for the exact mean.
      averages: Whether workers average their parameters, instead of their gradients.
      outer: Whether an outer optimizer applies the average change (DiLoCo).
      keeps_errors: Whether the codec has error feedback.
    """

    name: str
    every: int = 1
    codec: Codec | None = None
    averages: bool = False
    outer: bool = False
    keeps_errors: bool = True

    @property
    def kept_copies(self) -> int:
        """Number of f32 copies of a worker's parameters that the exchange stores between steps."""
        has_error_feedback = self.codec is not None and self.keeps_errors
        # Error feedback stores a residual; DiLoCo stores the last shared model and a momentum.
        return int(has_error_feedback) + (2 if self.outer else 0)

    def chain(self, inner: optax.GradientTransformation) -> optax.GradientTransformation:
        """Returns the Optax chain, with ``inner`` as the optimizer of each worker."""
        if not self.averages:
            compression: Compression = self.codec
            if self.codec is not None and self.keeps_errors:
                compression = error_feedback(self.codec)
            return optax.chain(mean_gradients("data", compression), inner)
        outer = optax.sgd(learning_rate=0.7, momentum=0.9, nesterov=True) if self.outer else None
        return optax.chain(inner, average_params("data", every=self.every, outer=outer))

    def sent_bytes(self, num_workers: int, shards: Sequence[int]) -> float:
        """Returns the average number of bytes that a chip sends per step.

        Args:
          num_workers: Number of workers on the data axis.
          shards: Number of elements of each leaf that the chip stores.
        """
        if num_workers == 1:
            return 0.0
        cost = collective_cost(None, num_workers, sum(shards), self.codec, _NO_LINK)
        return cost.sent_bytes / self.every


def parse_algorithm(text: str) -> Algorithm:
    """Parses the name of an algorithm.

    The names are ``exact``, ``int8``, ``int4``, ``one_bit`` (with error feedback), ``local_sgd:16``
    and ``diloco:500``.

    Raises:
      ValueError: the text is none of these.
    """
    # NAME or NAME:EVERY.
    match = re.fullmatch(r"(\w+?)(?::(\d+))?", text)
    name, every = (match[1], match[2]) if match else (text, None)
    if name in ("local_sgd", "diloco") and every and int(every) > 0:
        return Algorithm(text, int(every), averages=True, outer=name == "diloco")
    if name == "exact" and every is None:
        return Algorithm(text)
    if name in CODECS and every is None:
        return Algorithm(text, codec=CODECS[name]())
    raise ValueError(f"algorithm: expected one of {', '.join(NAMES)}; got {text!r}")
