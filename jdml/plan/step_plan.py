"""All that is decided about a training step, as frozen data. ``jdml.trainer.compilation`` follows it."""

import dataclasses
from typing import Generic, Literal, NamedTuple, TypeVar

from jax.sharding import Mesh

from jdml._typing import PyTree
from jdml.rewrite import LayerPipeline
from jdml.rewrite.attention.report import AttentionReport
from jdml.sharding.quantized.marks import QuantizationRequest

T_co = TypeVar("T_co", covariant=True)

DecisionSource = Literal["user", "jdml"]


@dataclasses.dataclass(frozen=True)
class Decision(Generic[T_co]):
    """One entry of a plan.

    Attributes:
      value: What the step is built with.
      chosen_by: What jdml has chosen must neither change a result nor cause a refusal.
      reason: Why, as a clause that follows the value in a printed line.
      effects: Sentences on what the value does to this program.
    """

    value: T_co
    chosen_by: DecisionSource
    reason: str = ""
    effects: tuple[str, ...] = ()


def get_decision_source(is_given: object) -> DecisionSource:
    """Who decides on an option that is given, or left open."""
    return "user" if is_given else "jdml"


class RematLevel(NamedTuple):
    """The arguments of ``remat_blocks``: the share of whole layers, and the others' policy."""

    fraction: float = 0.0
    others: Literal["none", "dots"] = "none"

    def describe(self, num_blocks: int) -> str:
        """What the backward pass recomputes of so many layers."""
        whole = f"{round(self.fraction * num_blocks)} of {num_blocks} layers are recomputed"
        if self.others == "none":
            return whole if self.fraction else "no layer is recomputed"
        if self.fraction:
            return f"{whole}, the others except for their matmuls"
        return "every layer is recomputed except for its matmuls"


NO_REMAT = RematLevel()


class MemoryPolicy(NamedTuple):
    """The three ways to save memory on a given mesh.

    Attributes:
      accumulate: The number of micro-batches.
      remat: What the backward pass recomputes.
      pieces: The argument of ``in_pieces``, or 1 without pieces.
    """

    accumulate: int = 1
    remat: RematLevel = NO_REMAT
    pieces: int = 1


class StepMemory(NamedTuple):
    """What is known of a step's memory, in bytes on one device.

    Attributes:
      size: What the step needs.
      basis: ``"compiler"`` if it was measured, ``"estimate"`` if it lies so far below the budget
        that it was not, and ``"too large"`` if no policy fits.
      least_budget: With fewer usable bytes, the policy has to be chosen again.
      num_blocks: The layers of the loss that can be recomputed.
      unknown: An operation whose memory only the compiler knows, with its line; or ``""``.
    """

    size: float
    basis: Literal["estimate", "compiler", "too large"]
    least_budget: float
    num_blocks: int
    unknown: str = ""


class FusedAttention(NamedTuple):
    """Which attention is fused.

    Attributes:
      min_length: The argument of ``fuse_attention``; None if nothing may be fused.
      report: What that does to the loss.
      has_strips: Whether calls of cuDNN with a bias run in strips, which the mesh can split.
    """

    min_length: int | None
    report: AttentionReport
    has_query_blocks: bool = False


@dataclasses.dataclass(frozen=True, kw_only=True, eq=False)
class StepPlan:
    """How a task is computed. Printed lines, ``explain`` and checkpoints are rendered from it.

    The first six decisions fix where the training state lies, and hold for a whole run. The last
    three, and a pipeline's micro-batches, hold only for the shapes for which they were proved.

    Attributes:
      mesh: The mesh.
      specs: The spec of each parameter.
      sequence: Whether jdml splits the positions over the axis ``seq``.
      stages: The pipeline in which the loss runs, if the mesh has stages.
      attention: Which attention is fused.
      fsdp_exchange: How FSDP sends weights and gradients; None leaves it to the compiler.
      accumulate, remat, pieces: See :class:`MemoryPolicy`.
      memory: What the step needs with these; None as long as that has not been checked.
    """

    mesh: Decision[Mesh]
    specs: Decision[PyTree]
    sequence: Decision[bool]
    stages: Decision[LayerPipeline | None]
    attention: Decision[FusedAttention]
    fsdp_exchange: Decision[QuantizationRequest | None]
    accumulate: Decision[int]
    remat: Decision[RematLevel]
    pieces: Decision[int]
    memory: StepMemory | None = None

    @property
    def policy(self) -> MemoryPolicy:
        """How the step saves memory."""
        return MemoryPolicy(self.accumulate.value, self.remat.value, self.pieces.value)

    @property
    def has_chosen_micro_batches(self) -> bool:
        """Whether jdml has chosen to accumulate; that must give the whole batch's result."""
        return self.accumulate.chosen_by == "jdml" and self.accumulate.value > 1

    def with_policy(self, policy: MemoryPolicy) -> "StepPlan":
        """The plan with these values, whose reasons and memory are not yet known."""
        return dataclasses.replace(
            self,
            accumulate=Decision(policy.accumulate, self.accumulate.chosen_by),
            remat=Decision(policy.remat, self.remat.chosen_by),
            pieces=Decision(policy.pieces, self.pieces.chosen_by),
            memory=None,
        )
