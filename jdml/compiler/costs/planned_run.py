"""The interface through which the planner lists the layouts of a run, and predicts their costs.

``TracedRun`` implements it for any loss function, and ``jdml.plan.Case`` for jdml's decoder.
"""

import abc
from collections.abc import Iterator, Sequence
from typing import ClassVar, NamedTuple

from jdml.compiler.costs.algorithm import Algorithm
from jdml.compiler.costs.chips.topology import Topology
from jdml.compiler.costs.layout import Layout
from jdml.compiler.costs.roofline import Prediction


class RunSummary(NamedTuple):
    """A run's description for reports. ``batch_shape`` is ``(batch,)`` or ``(batch, tokens)``."""

    num_params: int
    batch_shape: tuple[int, ...]
    settings: str

    @property
    def batch(self) -> str:
        return f"a batch of {' × '.join(map(str, self.batch_shape))}"


class PlannedRun(abc.ABC):
    """A model with its batch and its chips. Subclasses are frozen dataclasses."""

    topology: Topology
    algorithm: Algorithm
    has_commands: ClassVar[bool] = False
    """Whether jdml's command-line tools train this model, so errors may suggest their options."""

    @property
    @abc.abstractmethod
    def summary(self) -> RunSummary: ...

    @abc.abstractmethod
    def layouts(self, only: Sequence[Layout] = ()) -> list[Layout]:
        """Returns the meshes to rank: ``only``, or else all possible ones."""

    @abc.abstractmethod
    def refusal(self, layout: Layout) -> str | None:
        """Returns the reason why a layout is not possible, or None."""

    @abc.abstractmethod
    def estimate(self, layout: Layout) -> Prediction:
        """Implements :meth:`predict` for a layout that is known to be valid."""

    @abc.abstractmethod
    def smaller_runs(self, layout: Layout) -> Iterator[tuple[str, PlannedRun]]:
        """Yields ``(description, modified run)`` for changes that may save memory on this mesh."""

    def largest_arrays(self, layout: Layout) -> str:
        """Returns a sentence that lists the largest arrays, or ``""`` if they are unknown."""
        return ""

    def unknown_operation(self) -> str:
        """Returns the name and location of an operation with unpredictable memory, or ``""``."""
        return ""

    def predict(self, layout: Layout) -> Prediction:
        """Predicts time and memory for one mesh.

        Raises:
          ValueError: the mesh does not divide the model, the batch or the chips.
        """
        if reason := self.refusal(layout):
            raise ValueError(f"{layout}: {reason}")
        return self.estimate(layout)
