"""Packs the activations that pass from part to part into a message of one fixed form.

Equal layers run one program, so they must find their activations in the same arrays of the message.
These arrays are the *channels*. The residual stream is one, which each layer overwrites, and a
conditioning vector is one that passes through. A channel has rows if it holds several activations
at once, such as the auxiliary losses of all layers so far.
"""

import dataclasses
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import Var

from jdml.partition.pipeline.stage import get_at, put_at
from jdml.rewrite.stages.segments import ModelSegment
from jdml.tracing.components import find_components
from jdml.tracing.signature import get_shape_and_dtype, is_prng_key
from jdml.tracing.walk import get_dtype

Message = list[jax.Array]


@dataclasses.dataclass
class _Channel:
    """One of its activations, and for each row the borders between parts at which it is in use."""

    prototype: Var
    slots: list[set[int]]


class MessageLayout:
    """The place of each activation in the message.

    Args:
      parts: All parts.
      kinds: The same parts, in groups that run one program.

    Attributes:
      writes: The activations that each part puts into the message.
      rows: The row of each activation in its channel.
    """

    def __init__(
        self, parts: Sequence[ModelSegment], kinds: Sequence[Sequence[ModelSegment]]
    ) -> None:
        last_read = {x: number for number, part in enumerate(parts) for x in part.reads}
        self.writes: dict[ModelSegment, list[Var]] = {}
        peers: list[tuple[Var, ...]] = []
        for kind in kinds:
            results = zip(*(part.results for part in kind), strict=True)
            written = [xs for xs in results if not last_read.keys().isdisjoint(xs)]
            self.writes |= {part: [xs[i] for xs in written] for i, part in enumerate(kind)}
            peers += [*written, *zip(*(part.reads for part in kind), strict=True)]
        # A layer also writes what only its peers' successors read, and needs a free row for that.
        borders = {
            x: set(range(number, last_read.get(x, number + 1)))
            for number, part in enumerate(parts)
            for x in self.writes[part]
        }
        self.slots: dict[Var, int] = {}
        self._channel_indices: dict[Var, int] = {}
        self._channels: list[_Channel] = []
        for group in find_components(list(borders), peers):
            rows: list[set[int]] = []
            for x in group:
                free = (i for i, used in enumerate(rows) if used.isdisjoint(borders[x]))
                self.slots[x] = next(free, len(rows))
                if self.slots[x] == len(rows):
                    rows.append(set())
                rows[self.slots[x]] |= borders[x]
            self._channel_indices |= dict.fromkeys(
                group, self._allocate_channel(_Channel(group[0], rows))
            )

    def _allocate_channel(self, new: _Channel) -> int:
        """The number of a channel for these rows; an earlier one if they are free in it."""
        for number, old in enumerate(self._channels):
            is_alike = get_shape_and_dtype(old.prototype) == get_shape_and_dtype(
                new.prototype
            ) and len(old.slots) == len(new.slots)
            if is_alike and all(map(set.isdisjoint, old.slots, new.slots)):
                old.slots = list(map(set.union, old.slots, new.slots))
                return number
        self._channels.append(new)
        return len(self._channels) - 1

    @property
    def shapes(self) -> list[jax.ShapeDtypeStruct]:
        """The arrays of a message."""
        found = []
        for channel in self._channels:
            one = jax.eval_shape(
                unwrap_keys, jax.ShapeDtypeStruct(*get_shape_and_dtype(channel.prototype))
            )
            rows = (len(channel.slots),) if len(channel.slots) > 1 else ()
            found.append(jax.ShapeDtypeStruct((*rows, *one.shape), one.dtype))
        return found

    def read(self, message: Message, variable: Var, row: Any) -> jax.Array:
        """An activation in the variable's channel."""
        number = self._channel_indices[variable]
        has_rows = len(self._channels[number].slots) > 1
        return rewrap_keys(get_at(message[number], row) if has_rows else message[number], variable)

    def write(self, message: Message, variable: Var, row: Any, value: jax.Array) -> None:
        """Puts an activation into the variable's channel."""
        number = self._channel_indices[variable]
        value = jnp.asarray(unwrap_keys(value), message[number].dtype)
        has_rows = len(self._channels[number].slots) > 1
        message[number] = put_at(message[number], value, row) if has_rows else value


def unwrap_keys(x: Any) -> jax.Array:
    """The array, or the bits of random keys, which can be padded and sent."""
    x = jnp.asarray(x)
    return jax.random.key_data(x) if is_prng_key(x) else x


def rewrap_keys(x: jax.Array, variable: Var) -> jax.Array:
    """The inverse of :func:`as_numbers`, for a value of this variable."""
    if not is_prng_key(variable.aval):
        return x
    return jax.random.wrap_key_data(x, dtype=get_dtype(variable))
