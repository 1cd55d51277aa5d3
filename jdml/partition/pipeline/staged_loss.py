"""What a training step needs to know of a loss that runs as a pipeline."""

import abc
import copy
from typing import Any, ClassVar, Literal, Self

import jax

from jdml._typing import PyTree
from jdml.partition.pipeline.intra_stage_sharding import IntraStageLayout
from jdml.partition.pipeline.stacked_weights import StackedWeight


class StagedLoss(abc.ABC):
    """A loss that runs its stages in a ``shard_map`` of its own.

    Attributes:
      mapping: How ``make_step`` maps the loss over workers. It must use ``shard_map``, because a
        region over the stages does not work under ``vmap`` over another mesh axis.
      axis: The stage axis.
      micro_batches: The number of parts into which the loss cuts its batch.
      within: How the other mesh axes divide a stage; None leaves that to the compiler.
      whole_batch: Whether it has the whole batch's results, or else has warned of what differs.
    """

    mapping: ClassVar[Literal["shard_map"]] = "shard_map"

    axis: str
    micro_batches: int
    within: IntraStageLayout | None = None
    whole_batch: bool = False

    @abc.abstractmethod
    def __call__(self, *args: Any, **kwargs: Any) -> tuple[jax.Array, Any]:
        """The loss, with the arguments and results that ``make_step`` expects."""

    def placed(self, within: IntraStageLayout) -> Self:
        """The same loss, which constrains its activations for this layout."""
        placed = copy.copy(self)
        placed.within = within
        return placed

    def in_rounds(self, rounds: int) -> Self | None:
        """The loss of a batch that is ``rounds`` times as large, if it has that batch's results."""
        return None

    @property
    def stacks(self) -> tuple[StackedWeight, ...]:
        """The parameters that the loss stacks itself, and that a step may keep stacked."""
        return ()

    @abc.abstractmethod
    def without_stages(
        self, params: PyTree, model_state: PyTree, batch: PyTree, key: jax.Array
    ) -> tuple[jax.Array, Any]:
        """``(loss, metrics)`` by a plain function, whose trace shows the model."""

    def plain_results(
        self, params: PyTree, model_state: PyTree, batch: PyTree, key: jax.Array
    ) -> tuple[jax.Array, tuple[Any, PyTree]]:
        """:meth:`without_stages` as ``(loss, (metrics, new model state))``."""
        loss, metrics = self.without_stages(params, model_state, batch, key)
        return loss, (metrics, model_state)
