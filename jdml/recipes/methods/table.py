"""The codecs, optimizers and settings that each distributed training method supports.

``MethodOptions`` validates ``--method`` and the related options against this table.
"""

from typing import Literal, NamedTuple, get_args

MethodName = Literal[
    "sync",
    "local",
    "diloco",
    "streaming-diloco",
    "sparse",
    "bmuf",
    "elastic",
    "admm",
    "gossip",
    "push-sum",
    "choco",
    "server",
    "adasum",
    "backup",
    "dgc",
    "one-bit-adam",
    "zero-one-adam",
]
CodecName = Literal[
    "int8",
    "int4",
    "int2",
    "fp8",
    "e3m0",
    "bf16",
    "one_bit",
    "terngrad",
    "qsgd",
    "top_k",
    "random_k",
    "power_sgd",
    "none",
]
OptimizerName = Literal["adamw", "muon", "sgd"]
GraphName = Literal["ring", "exponential", "one_peer_exponential", "complete"]

CODECS: tuple[str, ...] = get_args(CodecName)
BLOCKED = ("int8", "int4", "int2", "fp8", "e3m0", "one_bit", "terngrad", "qsgd")
"""Codecs with one scale per block of elements, which accept ``--block``."""
SPARSE = ("top_k", "random_k")
UNBIASED = ("terngrad", "qsgd")
"""Unbiased codecs, whose errors are too large for error feedback."""
FINE = ("int8", "fp8", "bf16", "none")
"""Codecs with 8 bits or more for each element."""
DENSE = (*BLOCKED, "bf16", "none")
WITH_PAYLOAD = (*DENSE, *SPARSE)
"""Codecs that encode standalone messages: all but power_sgd, which runs a custom all-reduce."""

ADAMS = ("one-bit-adam", "zero-one-adam")
"""Methods that are complete variants of Adam."""


class Method(NamedTuple):
    """The options that a method accepts.

    Attributes:
      settings: Its fields of ``MethodOptions``, among those whose default is None.
      codecs: The values of ``--codec``.
      optimizers: The values of ``--optimizer``.
      feedback: Whether ``--error-feedback`` applies.
      every: Default number of steps in a round.
    """

    settings: tuple[str, ...]
    codecs: tuple[str, ...] = CODECS
    optimizers: tuple[str, ...] = get_args(OptimizerName)
    feedback: bool = True
    every: int = 1


_ROUNDS = ("every", "topology")
_OUTER = (*_ROUNDS, "outer_rate", "outer_momentum", "outer_warmup")

METHODS = {
    "sync": Method(("topology",)),
    "local": Method((*_ROUNDS, "outer_rate"), every=10),
    "diloco": Method(_OUTER, every=10),
    "streaming-diloco": Method((*_OUTER, "fragments", "delay", "mixing"), every=10),
    "sparse": Method(
        ("every", "outer_rate", "density", "delay"), ("int8",), feedback=False, every=10
    ),
    "bmuf": Method(_OUTER, every=10),
    "elastic": Method((*_ROUNDS, "elasticity"), every=10),
    "admm": Method((*_ROUNDS, "rho"), every=10),
    "gossip": Method(("every", "graph"), DENSE, feedback=False),
    "push-sum": Method(("graph",), DENSE, feedback=False),
    "choco": Method(("graph", "gamma"), WITH_PAYLOAD, feedback=False),
    "server": Method(("every",), WITH_PAYLOAD, ("adamw", "sgd")),
    "adasum": Method((), DENSE, feedback=False),
    "backup": Method(("topology", "backups"), WITH_PAYLOAD),
    "dgc": Method((), DENSE, ("sgd",), feedback=False),
    "one-bit-adam": Method(("topology", "freeze_step"), DENSE, ("adamw",)),
    "zero-one-adam": Method((*_ROUNDS, "freeze_step"), DENSE, ("adamw",), every=4),
}

SETTINGS = tuple(dict.fromkeys(name for method in METHODS.values() for name in method.settings))
"""The fields of ``MethodOptions`` that only some methods use."""
