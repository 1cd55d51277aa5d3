"""The reasons why ``local_steps="auto"`` keeps workers synchronized in every step.

In algorithms such as local SGD, the workers exchange weights only every few steps. In between, the
Trainer drops all other communication too (metrics, model state), unless one of these reasons shows
that this would change the result.
"""

import enum


class SyncReason(enum.Enum):
    """A reason to synchronize. Its value follows "the workers wait ..., because" in a message."""

    PRIVACY = "privacy= sums the metrics of all workers"
    LOSS_SCALE = "they agree on the loss scale; bfloat16 needs none"
    SKIPS = (
        "skip_not_finite=True skips a step on all of them; with local_steps=True each skips alone"
    )
    LOSS_EXCHANGES = "the loss has a collective over their axis"
    CHAIN_READS_LOSS = "the optimizer reads their mean loss"
    STATE_COUNTS = "they add up a count of examples in the model's state"
    STATE_IS_READ = (
        "training reads the model's state, which they average; with local_steps=True each reads "
        "its own"
    )
    STATE_IS_NOT_AFFINE = (
        "they average the model's state, which is not a running mean or sum; with "
        "local_steps=True each keeps its own until the model is read"
    )
