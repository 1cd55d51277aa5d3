"""What the planner needs of a run; ``decoder.case`` and ``traced.case`` implement it."""

import abc
from collections.abc import Iterator, Sequence
from typing import Any, ClassVar, NamedTuple

from jax.sharding import Mesh

from jdml.plan.algorithm import Algorithm
from jdml.plan.chips.topology import Topology
from jdml.plan.compiler.program import Compiled, DoesNotFit, compile_step, make_topology_mesh
from jdml.plan.layout import Layout
from jdml.plan.roofline import Prediction
from jdml.runtime.wording import format_bytes


class RunSummary(NamedTuple):
    """What reports say of a run; ``batch_shape`` has the samples, and their tokens if known."""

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
    is_picklable: ClassVar[bool] = True
    has_commands: ClassVar[bool] = False
    """Whether jdml's commands train this model, so that their options are remedies."""

    @property
    @abc.abstractmethod
    def summary(self) -> RunSummary: ...

    @abc.abstractmethod
    def layouts(self, only: Sequence[Layout] = ()) -> list[Layout]:
        """The meshes to rank: ``only``, or else all possible ones."""

    @abc.abstractmethod
    def refusal(self, layout: Layout) -> str | None:
        """The reason why a layout is not possible, or None."""

    @abc.abstractmethod
    def estimate(self, layout: Layout) -> Prediction:
        """:meth:`predict` for a possible layout."""

    @abc.abstractmethod
    def smaller_runs(self, layout: Layout) -> Iterator[tuple[str, "PlannedRun"]]:
        """Changes that may save memory on this mesh, each with its description."""

    @abc.abstractmethod
    def lower(self, layout: Layout, mesh: Mesh) -> tuple[Any, Any]:
        """``(lowered step, abstract state)``; allocates no arrays."""

    def largest_arrays(self, layout: Layout) -> str:
        """A sentence that names the arrays that need most memory; empty if they are not known."""
        return ""

    def unknown_operation(self) -> str:
        """The name and line of an operation whose memory the formulas do not know, or ``""``."""
        return ""

    def stored_activations(self, layout: Layout, text: str, state: Any) -> int:
        """Bytes that a program keeps for the backward pass; 0 counts them as temporary."""
        return 0

    def predict(self, layout: Layout) -> Prediction:
        """Predicts time and memory for one mesh.

        Raises:
          ValueError: the mesh does not divide the model, the batch or the chips.
        """
        if reason := self.refusal(layout):
            raise ValueError(f"{layout}: {reason}")
        return self.estimate(layout)

    def compile(self, layout: Layout) -> Compiled:
        """Compiles the step for one mesh, ahead of time.

        Raises:
          ValueError: this machine cannot compile for the topology.
          DoesNotFit: the program needs more memory than the chip has.
        """
        compiled = compile_step(self, layout, make_topology_mesh(self.topology, layout))
        missing = compiled.memory.total - self.topology.chip.memory
        if missing > 0 and not self.topology.is_tpu:  # only TPU's compiler refuses such a program
            raise DoesNotFit(
                f"The program needs {format_bytes(compiled.memory.total)}, {missing:,} bytes more "
                "than it may use of the device's memory.",
                missing,
            )
        return compiled
