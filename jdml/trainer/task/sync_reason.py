"""Why workers that have rounds still wait for each other in every step.

Without such a reason the Trainer takes local steps by itself, because they change no result.
"""

import enum


class SyncReason(enum.Enum):
    """The reasons; each value completes a sentence that ends in "because"."""

    OLD_RUN = "the run has begun so"
    PRIVACY = "privacy= sums the metrics of all workers"
    LOSS_SCALE = "they agree on the loss scale; bfloat16 needs none"
    SKIPS = (
        "skip_not_finite=True skips a step on all of them; with local_steps=True each skips alone"
    )
    LOSS_EXCHANGES = "the loss has a collective over their axis"
    CHAIN_READS_LOSS = "the optimizer reads their mean loss"
    STATE_IS_READ = (
        "training reads the model's state, which they average; with local_steps=True each reads "
        "its own"
    )
    STATE_IS_NOT_AFFINE = (
        "they average the model's state, which is no running mean or sum; with local_steps=True "
        "each keeps its own until the model is read"
    )
