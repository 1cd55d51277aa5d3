"""The bytes of a step on one chip, by what they hold."""

from dataclasses import dataclass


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


def gigabytes(size: float) -> str:
    """Bytes as text; in a smaller unit if two digits of gigabytes would not show them."""
    if size < 1e5:
        return f"{size / 1e3:.3g} kB"
    return f"{size / 1e9:.2f} GB" if size >= 1e8 else f"{size / 1e6:.3g} MB"
