"""The methods to compare, with the learning rates that ``search.py`` found."""

import dataclasses

import optax

from jdml.aggregate import average_params, mean_gradients, sparse_loco, streaming_diloco
from jdml.communicate import error_feedback
from jdml.communicate.codecs import e3m0_row, int4
from jdml.communicate.compression import Compression
from jdml.train import decay_mask, muon_dimensions


@dataclasses.dataclass(frozen=True)
class Method:
    """How a method combines gradients and models.

    Attributes:
      peak: Learning rate of the inner optimizer after its warm-up.
      every: Steps H of a round; ``None`` for the exact mean gradient in every step.
      outer: Learning rate and momentum of the outer Nesterov SGD; ``None`` for a plain average.
      num_fragments: Number of fragments for streaming DiLoCo; 0 exchanges the whole model at once.
      compressed: Whether e3m0 floats are exchanged instead of f32.
      feedback: Whether the compression errors are added to the next exchange.
      int4: Whether 4-bit integers are exchanged instead of f32.
      sparse: Whether the exchange is that of SparseLoCo.
      muon: Whether Muon trains the hidden matrices instead of AdamW.
      delay: Steps that the exchange of a fragment may take.
      carry: Whether the work of these steps is carried, or mixed half and half with the anchor.
      large_batch: Whether a round is one synchronous step on the samples of all its H steps.
    """

    peak: float
    every: int | None = None
    outer: tuple[float, float] | None = None
    num_fragments: int = 0
    compressed: bool = False
    feedback: bool = False
    int4: bool = False
    sparse: bool = False
    muon: bool = False
    delay: int = 5
    carry: bool = False
    large_batch: bool = False

    @property
    def batch_factor(self) -> int:
        """How many batches of the other methods make up one batch of this method."""
        return self.every if self.large_batch and self.every else 1

    @property
    def codec(self) -> Compression:
        """The codec of a dense exchange."""
        codec = int4() if self.int4 else e3m0_row() if self.compressed else None
        return error_feedback(codec) if codec is not None and self.feedback else codec

    def identity(self) -> dict[str, object]:
        """The settings that a checkpoint records: the first six, and the others if they are set."""
        fields = dataclasses.fields(self)
        fields = (*fields[:6], *(f for f in fields[6:] if getattr(self, f.name) != f.default))
        return {f.name: getattr(self, f.name) for f in fields}


SYNCHRONOUS = "synchronous"
LARGE_BATCH = "synchronous, large batch"
LOCAL = "local SGD"
DILOCO = "DiLoCo"
SPARSE = "SparseLoCo"
EVERY = 6
OUTER = (0.7, 0.5)

METHODS = {
    SYNCHRONOUS: Method(2e-3),
    LARGE_BATCH: Method(8e-3, EVERY, large_batch=True),
    LOCAL: Method(4e-3, EVERY),
    "local SGD, int4": Method(4e-3, EVERY, feedback=True, int4=True),
    DILOCO: Method(2e-3, EVERY, OUTER),
    "streaming DiLoCo, mixed": Method(2e-3, EVERY, OUTER, 3, delay=2),
    "streaming DiLoCo, carried": Method(2e-3, EVERY, OUTER, 3, delay=2, carry=True),
    SPARSE: Method(4e-3, EVERY, (0.5, 0.0), sparse=True),
    "synchronous, Muon": Method(2e-3, muon=True),
    f"{LARGE_BATCH}, Muon": Method(8e-3, EVERY, muon=True, large_batch=True),
    "DiLoCo, Muon": Method(2e-3, EVERY, OUTER, muon=True),
}


def inner(method: Method, rate: optax.Schedule, decay: float) -> optax.GradientTransformation:
    """The optimizer of the local steps, with the weight decay ``decay``."""
    if not method.muon:
        return optax.adamw(rate, b2=0.95, weight_decay=decay, mask=decay_mask)
    # With `consistent_rms` Muon's updates have the size of AdamW's, so one rate serves both.
    return optax.contrib.muon(
        rate,
        weight_decay=decay,
        adam_b2=0.95,
        consistent_rms=0.2,
        muon_weight_dimension_numbers=muon_dimensions,
    )


def chain(method: Method, *local: optax.GradientTransformation) -> optax.GradientTransformation:
    """The chain: aggregation of gradients, the ``local`` optimizer, and combination of models."""
    if method.every is None or method.large_batch:
        return optax.chain(mean_gradients("data"), *local)
    outer = None
    if method.outer is not None:
        rate, momentum = method.outer
        outer = optax.sgd(rate, momentum=momentum or None, nesterov=True)
    if method.sparse:
        mix = sparse_loco("data", method.every, outer=outer)
    elif method.num_fragments and outer is not None:
        mix = streaming_diloco(
            "data",
            method.every,
            method.num_fragments,
            outer,
            delay=method.delay,
            mixing=0.0 if method.carry else 0.5,
            codec=method.codec,
            carry=method.carry,
        )
    else:
        mix = average_params("data", method.every, outer, method.codec)
    return optax.chain(*local, mix)


SMALL_METHODS = {
    SYNCHRONOUS: Method(24e-3),
    **{f"H={every}": Method(16e-3, every) for every in (1, 4, 16, 64)},
    "DiLoCo H=50": Method(12e-3, 50, (0.7, 0.8)),
    "DiLoCo H=50, e3m0": Method(12e-3, 50, (0.7, 0.8), compressed=True),
    "DiLoCo H=50, e3m0, error feedback": Method(12e-3, 50, (0.7, 0.8), 0, True, True),
    "streaming DiLoCo H=50": Method(12e-3, 50, (0.7, 0.9), 4),
    "streaming DiLoCo H=50, e3m0": Method(12e-3, 50, (0.7, 0.9), 4, compressed=True),
}
"""The methods of ``SmallConfig``."""
