"""The report that ``explain`` returns, for a Trainer and for a step of ``jdml.jit``."""

import dataclasses

from jax.sharding import Mesh
from rich.console import Group, RenderableType
from rich.text import Text

from jdml.compiler.gradient_passes.auto_sharding.explain import Explanation
from jdml.compiler.planning.planned_step import get_compile_context
from jdml.compiler.step_passes.overlap.scans import can_overlap_scans
from jdml.compiler.xla_options import CompilerOptions
from jdml.runtime.printable import for_print
from jdml.sharding import overlap_options
from jdml.sharding.inspection.describe import as_text
from jdml.sharding.programs.overlap import LATENCY_MODEL_ON_GPU, QUEUE_ON_GPU


@dataclasses.dataclass(frozen=True, repr=False)
class Report:
    """The result of ``explain`` of a Trainer or of a :func:`jdml.jit` step; ``print`` it.

    Attributes:
      lines: One sentence for each choice.
      weights: The table of the weights' specs, which can also ``draw`` itself.
    """

    lines: tuple[str, ...]
    weights: Explanation

    def __rich__(self) -> RenderableType:
        return Group(*map(Text, self.lines), Text(), self.weights)

    def __str__(self) -> str:
        return for_print("\n".join((*self.lines, "", as_text(self.weights))))

    __repr__ = __str__


def describe_compiler_options(options: CompilerOptions, mesh: Mesh) -> list[str]:
    """Lists the XLA options for overlapping collectives, and all options that XLA rejected."""
    with get_compile_context(mesh):
        passed = options.passed
        overlap_names = list(overlap_options(mesh))
    if can_overlap_scans(passed):
        overlap_names += [QUEUE_ON_GPU, LATENCY_MODEL_ON_GPU]
    lines = []
    if overlap_names:
        values = ", ".join(f"{name}={passed[name]}" for name in overlap_names if name in passed)
        lines.append(f"the compiler's options for overlapping collectives: {values or 'none'}")
    lines.extend(options.dropped.values())
    return lines
