"""The result of ``explain``: sentences for a reader, and figures for a program."""

import dataclasses

from rich.console import Group, RenderableType
from rich.text import Text

from jdml.compiler.costs.schedule.step_time import StepTime
from jdml.compiler.gradient_passes.auto_sharding.explain import Explanation
from jdml.compiler.reports.memory import MemoryUse
from jdml.compiler.step_plan import LosingCandidate
from jdml.runtime.printable import for_print
from jdml.sharding.inspection.describe import as_text


@dataclasses.dataclass(frozen=True, repr=False)
class Report:
    """The result of ``explain`` of a Trainer or of a :func:`jdml.jit` step; ``print`` it.

    A figure that is unknown is None. Only known GPUs have an estimated time.

    Attributes:
      lines: One sentence for each choice.
      weights: The table of the weights' specs, which can also ``draw`` itself.
      setup: The versions, devices, XLA options and kernels, for a bug report.
      seconds: The estimated time of one call, with any copy of the weights that each call makes.
        It is unknown if a step without gradients has a ``while_loop`` of unknown length.
      time: The parts of the estimate, without that copy. Its ``unpriced`` lists what it cannot see.
      num_examples: The size of the global batch, or of the largest if there are several.
      memory: The memory of the compiled step on a device, by kind, with the limit.
      candidates: The forms of the step that have lost: first those that were compiled, and then up
        to eight meshes that were only estimated.
    """

    lines: tuple[str, ...]
    weights: Explanation
    setup: tuple[str, ...] = ()
    seconds: float | None = None
    time: StepTime | None = None
    num_examples: int | None = None
    memory: MemoryUse | None = None
    candidates: tuple[LosingCandidate, ...] = ()

    @property
    def examples_per_second(self) -> float | None:
        """The estimated throughput of all devices together."""
        if not self.seconds or self.num_examples is None:
            return None
        return self.num_examples / self.seconds

    def __rich__(self) -> RenderableType:
        return Group(*map(Text, self.lines), Text(), self._table, *map(Text, self._footer))

    def __str__(self) -> str:
        return for_print("\n".join((*self.lines, "", as_text(self._table), *self._footer)))

    __repr__ = __str__

    @property
    def _table(self) -> RenderableType:
        # The line on the memory has the total of the weights, as they were compiled.
        return self.weights.render(with_total=self.memory is None)

    @property
    def _footer(self) -> tuple[str, ...]:
        return ("", *self.setup) if self.setup else ()
