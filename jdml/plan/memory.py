"""The bytes of a program on one chip: predicted by what they hold, or measured."""

from dataclasses import dataclass
from typing import NamedTuple


@dataclass(frozen=True)
class Memory:
    """Bytes on one chip.

    Attributes:
      parameters: Parameters in f32.
      gradients: Gradients in f32.
      optimiser: Moments, and the state of the exchange.
      activations: Results of the forward pass that are stored for the backward pass, of all layers.
      temporaries: All other arrays.
    """

    parameters: int
    gradients: int
    optimiser: int
    activations: int
    temporaries: int

    @property
    def total(self) -> int:
        return (
            self.parameters + self.gradients + self.optimiser + self.activations + self.temporaries
        )


class MeasuredMemory(NamedTuple):
    """The bytes of a compiled program on a device.

    Attributes:
      size: The bytes. After a refusal they are a lower bound, or infinite if none is known.
      refusal: The compiler's message, if it has refused the program for its size.
      fixed: The bytes of its arguments and results, if they are known.
    """

    size: float
    compiler_error: str = ""
    fixed: float = 0
