"""The arguments and the results that all kinds of gradient share."""

import abc
import dataclasses
from collections.abc import Callable
from typing import Any, Literal, NamedTuple

import jax

from jdml._typing import Metrics, PyTree
from jdml.communicate.wire import Stacks
from jdml.compiler.gradient_passes.differentiation import LossWeights
from jdml.step.build.gradients.config import GradientConfig

GradientForm = Literal["local", "partial", "final", "mean"]

_STATIC = {"static": True}


class WeightLayout(NamedTuple):
    """How the arrays that a loss reads are stored.

    Attributes:
      specs: Their specs, without the worker dim.
      join: Merges the trained and the frozen parameters into the loss's first argument.
      may_keep_partials: Whether a loop over micro-batches may keep each device's unreduced
        (*partial*) gradients, and sum them over the devices once, after the loop.
      per_worker: True for each array with a worker dim. Only a map over workers reads it.
      gradient_specs: The specs in which such a map returns the gradients, without the worker dim.
    """

    specs: LossWeights
    join: Callable[[PyTree, tuple[Any, ...]], PyTree]
    may_keep_partials: bool
    per_worker: Any = None
    gradient_specs: PyTree = None

    @property
    def weights_differ(self) -> bool:
        """Whether any parameter differs between workers."""
        return any(jax.tree.leaves(self.per_worker.params))


class GradientInputs(NamedTuple):
    """The arguments of a gradient.

    Attributes:
      weights, batch: What the loss reads.
      key: The random key of this step.
      scale: Multiplies the loss before differentiation, but not the returned loss; None means 1.
      secret: The secret random keys of a differentially private step.
    """

    weights: LossWeights
    batch: PyTree
    key: Any
    scale: jax.Array | None = None
    secret: Any = None


@jax.tree_util.register_dataclass
@dataclasses.dataclass(frozen=True)
class Gradients:
    """The results of a gradient. A map over workers gives all arrays a worker dim, except as noted.

    Attributes:
      gradients: Has the structure of the trained parameters.
      loss, metrics, model_state: What the loss has returned.
      partial_metrics: Unreduced terms of the loss or of metrics, to be sent with the gradients.
      summed_metrics: Metrics that are added up over the workers, whatever their counts.
      form: What remains to be done before the optimizer gets the gradients.

        - ``"local"``: they belong to one worker's loss, and must be weighted by its count.
        - ``"partial"``: their leading dim holds one term of a sum for each worker.
        - ``"final"``: nothing; each worker passes on its own.
        - ``"mean"``: nothing; they are the workers' mean, and have no worker dim.
      stacks: For each scan that sends its gradients layer by layer, the paths of these gradients.
      running_totals: The paths of the model state's counters to which each worker has added only
        its own examples.
    """

    gradients: PyTree
    loss: Any
    metrics: Any
    model_state: PyTree
    partial_metrics: Metrics = dataclasses.field(default_factory=dict)
    summed_metrics: Metrics = dataclasses.field(default_factory=dict)
    form: GradientForm = dataclasses.field(default="local", metadata=_STATIC)
    stacks: Stacks = dataclasses.field(default=(), metadata=_STATIC)
    running_totals: frozenset[str] = dataclasses.field(default=frozenset(), metadata=_STATIC)

    def replace(self, **changes: Any) -> Gradients:
        """Returns a copy with the given fields changed."""
        return dataclasses.replace(self, **changes)


class Gradient(abc.ABC):
    """A way to differentiate a loss. It is called while a step is traced."""

    config: GradientConfig

    @abc.abstractmethod
    def __call__(self, inputs: GradientInputs) -> Gradients:
        """Returns the gradients, with the other results of the loss."""
