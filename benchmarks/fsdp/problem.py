"""The task of ``time_to_loss`` for two devices, and the contenders."""

import dataclasses

from benchmarks.time_to_loss import problem

KEPT = ", weights kept"
"""Added to a name: the backward pass uses the weights that the forward pass has gathered, so that a
device holds the whole model."""
CONTENDERS = {
    "jdml": ("int8", "exact", f"int8{KEPT}"),
    "torch": ("f32", "bf16", f"f32{KEPT}", f"bf16{KEPT}"),
}


@dataclasses.dataclass(frozen=True)
class Task(problem.Task):
    """Everything that determines the losses."""

    num_workers: int = 2
    batch: int = 2
    """Sequences per device and step."""
    eval_batches: int = 64
    """Batches of the validation at the end."""
