"""Packs the activations that pass between pipeline layers into a message of fixed structure.

This module assigns activations to the arrays of the message, much like a register allocator.

Each array of the message is a *channel*. Identical layers run one program, so their corresponding
activations must use the same channel. For example, every layer overwrites the channel of the
residual stream, while a conditioning vector passes through unchanged. If several activations of a
channel are live at once, such as the auxiliary losses of all layers so far, the channel gets a
leading dim with one *slot* for each.
"""

import dataclasses
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import Var

from jdml.compiler.pipeline.automatic.segments import ModelSegment
from jdml.compiler.pipeline.stage import get_at, put_at
from jdml.tracing.components import find_components
from jdml.tracing.signature import get_shape_and_dtype, is_prng_key
from jdml.tracing.walk import get_dtype

Message = list[jax.Array]


@dataclasses.dataclass
class _Channel:
    """One array of the message.

    Attributes:
      prototype: An activation in the channel, which determines its shape and dtype.
      slots: For each slot, the boundaries at which it is occupied. Boundary i follows segment i.
    """

    prototype: Var
    slots: list[set[int]]


class MessageSlots:
    """The assignment of each activation to a channel and a slot.

    Args:
      segments: All segments, in execution order.
      variants: The same segments, in groups that run one program.

    Attributes:
      writes: The activations that each segment writes to the message.
      slots: The slot of each activation within its channel.
    """

    def __init__(
        self, segments: Sequence[ModelSegment], variants: Sequence[Sequence[ModelSegment]]
    ) -> None:
        last_read = {x: index for index, segment in enumerate(segments) for x in segment.reads}
        self.writes: dict[ModelSegment, list[Var]] = {}
        # Peers are the corresponding variables of identical segments. They must share a channel.
        peers: list[tuple[Var, ...]] = []
        for variant in variants:
            # Each `xs` holds the same result of every segment in the variant.
            results = zip(*(segment.results for segment in variant), strict=True)
            written = [xs for xs in results if not last_read.keys().isdisjoint(xs)]
            self.writes |= {segment: [xs[i] for xs in written] for i, segment in enumerate(variant)}
            peers += [*written, *zip(*(segment.reads for segment in variant), strict=True)]
        # Identical layers all write an output if it is read from any of them. An unread output
        # therefore still occupies a slot for one boundary.
        live_ranges = {
            x: set(range(index, last_read.get(x, index + 1)))
            for index, segment in enumerate(segments)
            for x in self.writes[segment]
        }
        self.slots: dict[Var, int] = {}
        self._channel_indices: dict[Var, int] = {}
        self._channels: list[_Channel] = []
        # Activations that are linked as peers share a channel. Each takes the first slot that is
        # free throughout its live range, or else a new slot.
        for group in find_components(list(live_ranges), peers):
            slots: list[set[int]] = []
            for x in group:
                free = (i for i, used in enumerate(slots) if used.isdisjoint(live_ranges[x]))
                self.slots[x] = next(free, len(slots))
                if self.slots[x] == len(slots):
                    slots.append(set())
                slots[self.slots[x]] |= live_ranges[x]
            self._channel_indices |= dict.fromkeys(
                group, self._allocate_channel(_Channel(group[0], slots))
            )

    def _allocate_channel(self, new: _Channel) -> int:
        """Returns the index of a channel for ``new``, reusing a compatible one that is free."""
        for index, old in enumerate(self._channels):
            has_same_type = get_shape_and_dtype(old.prototype) == get_shape_and_dtype(new.prototype)
            is_compatible = has_same_type and len(old.slots) == len(new.slots)
            if is_compatible and all(map(set.isdisjoint, old.slots, new.slots)):
                old.slots = list(map(set.union, old.slots, new.slots))
                return index
        self._channels.append(new)
        return len(self._channels) - 1

    @property
    def shapes(self) -> list[jax.ShapeDtypeStruct]:
        """The shape and dtype of each array of the message."""
        shapes = []
        for channel in self._channels:
            activation = jax.eval_shape(
                unwrap_keys, jax.ShapeDtypeStruct(*get_shape_and_dtype(channel.prototype))
            )
            slot_dims = (len(channel.slots),) if len(channel.slots) > 1 else ()
            shapes.append(jax.ShapeDtypeStruct((*slot_dims, *activation.shape), activation.dtype))
        return shapes

    def read(self, message: Message, variable: Var, slot: Any) -> jax.Array:
        """Reads a slot of the variable's channel. ``slot`` may be traced."""
        index = self._channel_indices[variable]
        has_slots = len(self._channels[index].slots) > 1
        return rewrap_keys(get_at(message[index], slot) if has_slots else message[index], variable)

    def write(self, message: Message, variable: Var, slot: Any, value: jax.Array) -> None:
        """Writes a slot of the variable's channel, updating the ``message`` list in place."""
        index = self._channel_indices[variable]
        value = jnp.asarray(unwrap_keys(value), message[index].dtype)
        has_slots = len(self._channels[index].slots) > 1
        message[index] = put_at(message[index], value, slot) if has_slots else value


def unwrap_keys(x: Any) -> jax.Array:
    """Converts PRNG keys to raw data that can be padded and sent. Other arrays are unchanged."""
    x = jnp.asarray(x)
    return jax.random.key_data(x) if is_prng_key(x) else x


def rewrap_keys(x: jax.Array, variable: Var) -> jax.Array:
    """Undoes :func:`unwrap_keys` if ``variable`` has a PRNG key dtype."""
    if not is_prng_key(variable.aval):
        return x
    return jax.random.wrap_key_data(x, dtype=get_dtype(variable))
