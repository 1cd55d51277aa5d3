"""The candidates of a step without gradients, such as an evaluation.

Such a step has no cost formulas. Its temporary arrays are assumed to shrink in proportion to the
micro-batches and the chunks, and the first measurement gives their size. Micro-batches are tried
first, then attention in tiles, and then chunks of huge arrays such as logits.
"""

import functools
import math
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

from jax.sharding import Mesh

from jdml.compiler.costs import factors
from jdml.compiler.costs.chips.device_memory import MemoryBudget
from jdml.compiler.drivers.forward import InexactSplitError
from jdml.compiler.options import PlanOptions
from jdml.compiler.planning.loop.candidates import Candidate, Estimate, Measurements, Tier
from jdml.compiler.planning.loop.measure import FATAL_ERRORS, lower_in_all
from jdml.compiler.planning.loop.single import SingleStepSpace
from jdml.compiler.planning.planned_step import LowerableStep
from jdml.compiler.step_plan import MemoryPolicy
from jdml.runtime.wording import format_bytes

_CHUNK_COUNTS = (16, 256)


class ForwardRefusal(NamedTuple):
    """The entry point's parts of the message for a step that is too large.

    Attributes:
      opening: The name of the caller.
      whose_memory: The words after the limit, as in ``8 GB of a device``.
      remedy: The last sentence.
    """

    opening: str
    batch_size: int
    whose_memory: str
    remedy: str


class ForwardSpace(SingleStepSpace):
    """The search space of a step without gradients.

    Args:
      build: Returns the program for a policy. Lowering it may raise ``InexactSplitError``.
      counts: The allowed numbers of micro-batches, in ascending order.
      could_use_tiles: Tells whether ``stores_scores`` has had any effect in a compiled policy.
      starts_chunked: Whether to try only policies with chunks, because the training step has them.
    """

    safety_factor = factors.SAFETY

    def __init__(
        self,
        build: Callable[[MemoryPolicy], LowerableStep],
        mesh: Mesh,
        options: PlanOptions,
        budget: MemoryBudget,
        counts: Sequence[int],
        could_use_tiles: Callable[[MemoryPolicy], bool],
        refusal: ForwardRefusal,
        variant: str = "",
        starts_chunked: bool = False,
    ) -> None:
        super().__init__(build, mesh, options, MemoryPolicy(), budget, variant=variant)
        self._counts = counts
        # Keep the first answer, because later traces may already have tiles.
        self._could_use_tiles = functools.cache(could_use_tiles)
        self._refusal = refusal
        self._chunk_counts = _CHUNK_COUNTS if starts_chunked else (1, *_CHUNK_COUNTS)
        self._obstacle = ""  # why micro-batches would change the result
        self._traced: set[Candidate] = set()

    def list_whole_steps(self) -> Sequence[Candidate]:
        for count in (self._counts[0], 1):
            whole = self._make(count, self._chunk_counts[0], stores_scores=True)
            if self.is_exact(whole):
                break
        return [whole]

    def iter_tiers(self, activation_scale: float) -> Iterator[Tier]:
        min_chunks, *more_chunks = self._chunk_counts
        yield Tier(0, self.list_whole_steps)
        yield Tier(math.inf, functools.partial(self._list, min_chunks, stores_scores=True))
        stores_scores = not self._could_use_tiles(self.list_whole_steps()[0].policy)
        if not stores_scores:
            yield Tier(math.inf, functools.partial(self._list, min_chunks, stores_scores))
        for num_chunks in more_chunks:
            yield Tier(math.inf, functools.partial(self._list, num_chunks, stores_scores))

    def estimate(self, candidate: Candidate) -> Estimate:
        policy = candidate.policy
        num_parts = policy.accumulate * policy.num_chunks
        if not policy.stores_scores:
            num_parts *= factors.TILE_SAVING
        seconds = factors.TIME_TOLERANCE ** math.log2(num_parts)  # so the fewest parts win
        # A nominal size of one byte makes the whole step the first candidate.
        return Estimate(fixed_bytes=0, activation_bytes=1 / num_parts, seconds=seconds)

    def is_exact(self, candidate: Candidate) -> bool:
        if candidate.policy.accumulate == 1:
            return True
        if not self._obstacle and candidate not in self._traced:
            self._traced.add(candidate)
            try:
                lower_in_all(self.build(candidate))
            except InexactSplitError as error:
                self._obstacle = str(error)
            except FATAL_ERRORS:
                raise
            except Exception:  # Measuring the candidate repeats this error, and records it.
                return True
        return not self._obstacle

    def announce(self, candidate: Candidate, measurements: Measurements) -> list[str]:
        return ["compiling the step again, to make it fit"] if measurements else []

    def explain_refusal(self, measurements: Measurements) -> str:
        smallest = min(reversed(list(measurements)), key=lambda key: measurements[key].peak_bytes)
        measurement = measurements[smallest]
        cause = f"it {measurement.describe()}"
        if measurement.has_compiled:
            fixed = format_bytes(measurement.argument_bytes)
            cause += f", {fixed} of it for weights, batch and results"
        if self._obstacle:
            cause += f"; micro-batches would change the result, because {self._obstacle}"
        opening, batch_size, whose_memory, remedy = self._refusal
        batch = f"a batch of {batch_size} examples"
        if smallest.policy.accumulate > 1:
            batch += f" in {smallest.policy.accumulate} micro-batches"
        space = f"the {format_bytes(self.budget.limit)} {whose_memory}"
        return f"{opening} {batch} does not fit into {space}: {cause}. {remedy}."

    def _list(self, num_chunks: int, stores_scores: bool) -> list[Candidate]:
        counts = [1] if self._obstacle else self._counts
        return [self._make(count, num_chunks, stores_scores) for count in counts]

    def _make(self, count: int, num_chunks: int, stores_scores: bool) -> Candidate:
        policy = MemoryPolicy(count, num_chunks=num_chunks, stores_scores=stores_scores)
        return self.make_candidate(policy)
