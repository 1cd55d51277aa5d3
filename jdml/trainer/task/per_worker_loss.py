"""Why each worker has a loss of its own, on its part of the batch.

Without such a reason the loss is one program on the whole batch, as with a plain optimizer, and the
workers only exchange their terms of its gradient.
"""

import enum

from jdml.trainer.options import TrainerOptions


class PerWorkerLossReason(enum.Enum):
    """The reasons; each value completes a sentence that ends in "because"."""

    ASKED = "loss_per_part=True asks for it"
    PRIVACY = "privacy= clips each row's gradient on its worker"
    LOCAL_STEPS = "local_steps=True lets the workers exchange nothing between their rounds"
    NAMES_AXIS = "the loss names that axis"
    WEIGHTS_DIFFER = "their weights differ"
    CALLS_PIPELINE = (
        "the loss calls a pipeline, inside which jdml cannot keep their gradients apart"
    )
    OLD_RUN = "the run has begun so"


def find_per_worker_reason(options: TrainerOptions) -> PerWorkerLossReason | None:
    """The first reason that the options give, if there are workers."""
    given = {
        PerWorkerLossReason.ASKED: options.loss_per_part,
        PerWorkerLossReason.PRIVACY: options.privacy is not None,
        PerWorkerLossReason.LOCAL_STEPS: options.asks_for_local_steps,
    }
    return next((reason for reason, holds in given.items() if holds), None)
