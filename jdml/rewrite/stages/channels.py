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

from jdml.partition.pipeline.stage import get, put_at
from jdml.rewrite.stages.parts import ModelPart
from jdml.tracing.components import components
from jdml.tracing.signature import is_key, type_of
from jdml.tracing.walk import dtype_of

Message = list[jax.Array]


@dataclasses.dataclass
class _Channel:
    """One of its activations, and for each row the borders between parts at which it is in use."""

    example: Var
    rows: list[set[int]]


class Channels:
    """The place of each activation in the message.

    Args:
      parts: All parts.
      kinds: The same parts, in groups that run one program.

    Attributes:
      writes: The activations that each part puts into the message.
      rows: The row of each activation in its channel.
    """

    def __init__(self, parts: Sequence[ModelPart], kinds: Sequence[Sequence[ModelPart]]) -> None:
        last_read = {x: number for number, part in enumerate(parts) for x in part.reads}
        self.writes: dict[ModelPart, list[Var]] = {}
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
        self.rows: dict[Var, int] = {}
        self._numbers: dict[Var, int] = {}
        self._channels: list[_Channel] = []
        for group in components(list(borders), peers):
            rows: list[set[int]] = []
            for x in group:
                free = (i for i, used in enumerate(rows) if used.isdisjoint(borders[x]))
                self.rows[x] = next(free, len(rows))
                if self.rows[x] == len(rows):
                    rows.append(set())
                rows[self.rows[x]] |= borders[x]
            self._numbers |= dict.fromkeys(group, self._add(_Channel(group[0], rows)))

    def _add(self, new: _Channel) -> int:
        """The number of a channel for these rows; an earlier one if they are free in it."""
        for number, old in enumerate(self._channels):
            is_alike = type_of(old.example) == type_of(new.example) and len(old.rows) == len(
                new.rows
            )
            if is_alike and all(map(set.isdisjoint, old.rows, new.rows)):
                old.rows = list(map(set.union, old.rows, new.rows))
                return number
        self._channels.append(new)
        return len(self._channels) - 1

    @property
    def shapes(self) -> list[jax.ShapeDtypeStruct]:
        """The arrays of a message."""
        found = []
        for channel in self._channels:
            one = jax.eval_shape(as_numbers, jax.ShapeDtypeStruct(*type_of(channel.example)))
            rows = (len(channel.rows),) if len(channel.rows) > 1 else ()
            found.append(jax.ShapeDtypeStruct((*rows, *one.shape), one.dtype))
        return found

    def read(self, message: Message, variable: Var, row: Any) -> jax.Array:
        """An activation in the variable's channel."""
        number = self._numbers[variable]
        has_rows = len(self._channels[number].rows) > 1
        return as_value(get(message[number], row) if has_rows else message[number], variable)

    def write(self, message: Message, variable: Var, row: Any, value: jax.Array) -> None:
        """Puts an activation into the variable's channel."""
        number = self._numbers[variable]
        value = jnp.asarray(as_numbers(value), message[number].dtype)
        has_rows = len(self._channels[number].rows) > 1
        message[number] = put_at(message[number], value, row) if has_rows else value


def as_numbers(x: Any) -> jax.Array:
    """The array, or the bits of random keys, which can be padded and sent."""
    x = jnp.asarray(x)
    return jax.random.key_data(x) if is_key(x) else x


def as_value(x: jax.Array, variable: Var) -> jax.Array:
    """The inverse of :func:`as_numbers`, for a value of this variable."""
    if not is_key(variable.aval):
        return x
    return jax.random.wrap_key_data(x, dtype=dtype_of(variable))
