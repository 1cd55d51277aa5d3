"""Counts the bytes that one device sends in a step, from the compiled program."""

from collections.abc import Mapping, Sequence
from typing import Any

from jax.sharding import Mesh

from jdml.sharding import bytes_per_axis, collectives
from jdml.sharding.fit import axes_of


def format_bytes(count: float) -> str:
    """A number of bytes in decimal units, such as ``"1.90 MB"``."""
    for unit in ("B", "kB", "MB", "GB"):
        if count < 1000:
            return f"{count:.0f} {unit}" if unit == "B" else f"{count:.2f} {unit}"
        count /= 1000
    return f"{count:.2f} TB"


class Traffic:
    """The collectives of a compiled step over the worker axes and ``counted_axes``.

    If the program takes several steps per call, each collective runs in every step, and the counts
    are those of one step.

    Attributes:
      always: Bytes that are sent outside of named branches (``jdml.communicate.branch.choose``).
      at_most: Bytes that are sent if every branch runs.
      is_local: Whether the workers along some axis communicate only inside of branches.
    """

    def __init__(
        self,
        compiled: Any,
        mesh: Mesh,
        workers: str | tuple[str, ...],
        per_call: int,
        counted_axes: Sequence[str] = (),
    ) -> None:
        self._per_call = per_call
        axes = {*axes_of(workers), *counted_axes}
        self._listed = [c for c in collectives(compiled, mesh) if axes & set(c.axes or ())]
        self._names = {name for c in self._listed for name, _ in c.branches}
        self._known: dict[tuple[tuple[str, int], ...], int] = {}
        self.at_most = self._sum({})
        self.always = self._sum(dict.fromkeys(self._names, -1))
        apart = {axis for axis in axes_of(workers) if mesh.shape[axis] > 1}
        between = [c for c in self._listed if apart & set(c.axes or ())]
        self._rounds = {c.branches for c in between if c.branches}
        every_step = {axis for c in between if not c.conditional for axis in c.axes or ()}
        self.is_local = not apart or not apart <= every_step

    def sent(self, metrics: Mapping[str, Any]) -> int:
        """Bytes sent in a step, whose metrics say which branches of the program were executed."""
        taken = {
            name: round(metrics[f"branch.{name}"])
            for name in sorted(self._names)
            if f"branch.{name}" in metrics
        }
        key = tuple(taken.items())
        if key not in self._known:
            self._known[key] = self._sum(taken)
        return self._known[key]

    def had_round(self, metrics: Mapping[str, Any]) -> bool | None:
        """Whether the workers exchanged in a named branch; None if the metrics name none."""
        told = [
            [
                metrics[f"branch.{name}"] == index
                for name, index in branches
                if f"branch.{name}" in metrics
            ]
            for branches in self._rounds
        ]
        return any(all(taken) for taken in told if taken) if any(told) else None

    def _sum(self, taken: dict[str, int]) -> int:
        total = sum(bytes_per_axis(self._listed, unknown_count=1, taken=taken).values())
        return round(total / self._per_call)
