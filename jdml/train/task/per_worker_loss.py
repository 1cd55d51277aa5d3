"""The reasons why each worker may need a separate loss on its shard of the batch.

By default the workers compute one loss on the global batch, as with a plain optimizer, and only
exchange their partial gradients. Per-worker losses can give a different result (with BatchNorm, for
example), so the Trainer logs the reason for them.
"""

import enum

from jdml.train.task.options import TrainerOptions


class PerWorkerLossReason(enum.Enum):
    """A reason for per-worker losses. Its value follows "because" in a log message."""

    ASKED = "loss_per_part=True asks for it"
    PRIVACY = "privacy= clips each example's gradient on its worker"
    LOCAL_STEPS = "local_steps=True lets the workers exchange nothing between their rounds"
    NAMES_AXIS = "the loss names that axis"
    WEIGHTS_DIFFER = "their weights differ"
    CALLS_PIPELINE = (
        "the loss calls a pipeline, inside which jdml cannot keep their gradients apart"
    )


def find_per_worker_reason(options: TrainerOptions) -> PerWorkerLossReason | None:
    """Returns the first reason for per-worker losses that the options imply, or None."""
    given = {
        PerWorkerLossReason.ASKED: options.loss_per_part,
        PerWorkerLossReason.PRIVACY: options.privacy is not None,
        PerWorkerLossReason.LOCAL_STEPS: options.asks_for_local_steps,
    }
    return next((reason for reason, holds in given.items() if holds), None)
