"""The methods that benchmarks compare: a name for each codec with each topology."""

from collections.abc import Callable
from dataclasses import dataclass

import jax
import jax.numpy as jnp

from jdml.communicate import Cost, Link, codecs, collective_cost, error_feedback
from jdml.communicate.codecs import PowerSgd
from jdml.communicate.collectives.all_reduce import TOPOLOGIES
from jdml.communicate.compression import Compression, default_topology, keeps_errors

NUM_MATRICES = 4
"""Number of square matrices whose values each worker has."""

# one_bit and similar codecs lose most of the information in a round, so they use error feedback.
_CODECS: dict[str, Callable[[], Compression]] = {
    "exact": lambda: None,
    "identity": codecs.identity,
    "bf16": codecs.bf16,
    "int8": lambda: codecs.int8(256),
    "fp8": codecs.fp8,
    "int4": codecs.int4,
    "int4 + EF": lambda: error_feedback(codecs.int4()),
    "e3m0": codecs.e3m0,
    "e3m0_row": codecs.e3m0_row,
    "qsgd": lambda: codecs.qsgd(7),
    "int2": codecs.int2,
    "int2 + EF": lambda: error_feedback(codecs.int2()),
    "terngrad": codecs.terngrad,
    "one_bit": codecs.one_bit,
    "one_bit + EF": lambda: error_feedback(codecs.one_bit()),
    "random 1 %": lambda: codecs.random_k(0.01),
    "threshold 1 %": lambda: codecs.threshold(2.5, capacity=0.01),
    "top 1 %": lambda: codecs.top_k(0.01),
    "top 1 % + int8": lambda: codecs.top_k(0.01, values=codecs.int8(256)),
    "top 1 % + int8 + EF": lambda: error_feedback(codecs.top_k(0.01, values=codecs.int8(256))),
    "power_sgd 4": lambda: codecs.power_sgd(4),
}


PATTERNS = (*TOPOLOGIES, "reduce_scatter", "gather", "all_to_all")
"""The topologies of ``all_reduce_mean``, and the other collectives. ``gather`` is ``all_gather``,
because this name is a topology that computes a mean."""


@dataclass(frozen=True)
class Method:
    """A codec with a pattern of communication.

    Attributes:
      name: ``"int8"``, or ``"int8 ring"`` if the pattern is not the codec's default.
      codec: Key of the codec table.
      pattern: One of ``PATTERNS``.
    """

    name: str
    codec: str
    pattern: str

    def content(self) -> Compression:
        """The value for the argument ``codec=``."""
        return _CODECS[self.codec]()


def method(name: str) -> Method:
    """The method with this name: a codec, optionally with a pattern, by default that of a mean.

    Raises:
      ValueError: there is no such codec or pattern.
    """
    codec, pattern = name, ""
    if name not in _CODECS:
        codec, _, pattern = name.rpartition(" ")
    if codec in _CODECS:
        pattern = pattern or default_topology(_CODECS[codec]())
    if codec not in _CODECS or pattern not in PATTERNS:
        raise ValueError(
            f"method {name!r}: expected one of {list(_CODECS)}, perhaps followed by one of "
            f"{list(PATTERNS)}."
        )
    return Method(name, codec, pattern)


def sending_codecs() -> dict[str, Compression]:
    """One codec for each kind of payload; error feedback sends the same bytes as its codec."""
    made = {name: make() for name, make in _CODECS.items()}
    return {n: codec for n, codec in made.items() if not keeps_errors(codec)}


def cost(
    this: Method,
    side: int,
    num_workers: int,
    link: Link,
    codec_rate: float | None = None,
) -> Cost:
    """The predicted cost of a method, for ``NUM_MATRICES`` matrices side × side.

    ``hierarchical`` has two groups of workers. For ``codec_rate`` see
    ``jdml.communicate.collective_cost``; the time of PowerSGD's products is not included.
    """
    content, size = this.content(), NUM_MATRICES * side * side
    if isinstance(content, PowerSgd):
        # According to its docstring: two all-reduces, which send 2 (K-1)/K of their input.
        matrices = [jax.ShapeDtypeStruct((side, side), jnp.float32)] * NUM_MATRICES
        sent = 4 * content.num_elements(matrices) * 2 * (num_workers - 1) // num_workers
        hops = 2 * 2 * (num_workers - 1)
        return Cost(hops, (sent,), hops * link.latency + sent / link.bandwidth, 0.0)
    pattern = "all_gather" if this.pattern == "gather" else this.pattern
    workers = (2, num_workers // 2) if pattern == "hierarchical" else num_workers
    return collective_cost(pattern, workers, size, content, link, codec_rate)
