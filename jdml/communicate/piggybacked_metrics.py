"""Lets a step's metrics travel, exactly, in the message of its gradients.

Between CPU processes every array of every collective blocks the workers for its own round trips.
A loss and a norm would therefore make them wait three times in a step that needs one message.
"""

import jax
from jax.extend.core import get_opaque_trace_state

from jdml.sharding.divisibility import entry_to_axes


class PiggybackedMetrics:
    """A few numbers of each worker, whose means the first exchange of a chain computes too.

    Args:
      values: An f32 vector, inside the workers' ``shard_map``.
      axis: The worker axis or axes.
    """

    def __init__(self, values: jax.Array, axis: str | tuple[str, ...]) -> None:
        self._values, self._axis = values, axis
        self._means: jax.Array | None = None
        self._trace = get_opaque_trace_state()

    def offered_to(self, axis: str | tuple[str, ...]) -> jax.Array | None:
        """The values, if an exchange that begins here is to carry them and call :meth:`deliver`."""
        # An exchange in a branch, a loop or a jit could not hand its result out of that trace.
        is_here = get_opaque_trace_state() == self._trace and entry_to_axes(axis) == entry_to_axes(
            self._axis
        )
        return self._values if is_here and self._means is None else None

    def deliver(self, means: jax.Array) -> None:
        """Takes the means from the exchange that has carried the values."""
        self._means = means

    def means(self) -> jax.Array:
        """The means over the workers; they take an all-reduce if no exchange has carried them."""
        return jax.lax.pmean(self._values, self._axis) if self._means is None else self._means
