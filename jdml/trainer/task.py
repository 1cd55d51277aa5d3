"""What is to be trained, as far as it is known before a mesh is chosen."""

import dataclasses
import functools
from typing import Any, TypedDict

import jax
import jax.numpy as jnp
import optax

from jdml._typing import PyTree
from jdml.communicate import Wire
from jdml.sharding import Rules
from jdml.sharding.host_batches import HostBatch
from jdml.train import Privacy
from jdml.train.step_parts.config import Zero
from jdml.train.step_parts.frozen import Frozen, trainable
from jdml.train.step_parts.offload import Memory
from jdml.train.step_parts.validate import unbound_axis
from jdml.trainer.loss import PureLoss

WORKERS = "data"
"""The axis whose positions are workers, if the optimizer asks for workers."""


class StepOptions(TypedDict, total=False):
    """The keywords that a ``Trainer`` passes on to :func:`jdml.train.make_step`."""

    frozen: Frozen | None
    privacy: Privacy | None
    accumulate: int
    sample_dims: PyTree
    host_batch: HostBatch
    loss_per_part: bool
    rules: Rules | None
    zero: Zero
    optimizer_memory: Memory
    skip_not_finite: bool
    local_steps: bool
    compiler_options: dict[str, Any] | None
    constrain_activations: bool


@dataclasses.dataclass(frozen=True, eq=False)
class Task:
    """A loss with the shapes of its arguments, and its optimizer.

    Attributes:
      loss: The user's loss, not rewritten.
      params, model_state, batch: Shapes; the batch is that of all devices together.
      trained: The parameters without the frozen ones.
      optimizer: The user's chain.
      has_workers: Whether the chain exchanges between workers.
      has_average: Whether the model's state holds a moving average of the parameters.
      options: Further arguments of ``make_step``.
      whole_batch: Whether micro-batches give the results of the whole batch, or are averaged.
    """

    loss: PureLoss
    params: PyTree
    model_state: PyTree
    batch: PyTree
    trained: PyTree
    optimizer: optax.GradientTransformation
    has_workers: bool
    has_average: bool
    options: StepOptions
    whole_batch: bool = True

    @property
    def sample_dims(self) -> PyTree:
        """The dim of the samples in each leaf of the batch."""
        return self.options.get("sample_dims", 0)

    @property
    def keywords_of_loss(self) -> dict[str, Any]:
        """What ``infer_specs`` and ``explain_specs`` need besides parameters and batch."""
        return {"model_state": self.model_state, "sample_dims": self.sample_dims}

    @functools.cached_property
    def jaxpr(self) -> Any:
        """The traced loss, which may name the axis of workers."""
        trace = jax.make_jaxpr(self.loss, axis_env=[(WORKERS, 1)] if self.has_workers else [])
        return trace(self.params, self.model_state, self.batch, _key_shape())


def needs_workers(optimizer: Any, trained: PyTree) -> bool:
    """Whether the chain communicates, which shows when it is traced outside of any mesh axis."""
    if not all(callable(getattr(optimizer, name, None)) for name in ("init", "update")):
        raise ValueError(
            f"Trainer: the optimizer is a {type(optimizer).__name__}; expected an Optax "
            "transformation, such as optax.adamw(3e-4)."
        )

    def one_update(params: PyTree, key: jax.Array) -> PyTree:
        chain = optax.with_extra_args_support(optimizer)
        extra = {"wire": Wire(key, has_workers=False), "value": jnp.zeros(())}
        return chain.update(params, chain.init(params), params, **extra)

    try:
        jax.eval_shape(one_update, trainable(trained), _key_shape())
    except (NameError, ValueError) as error:
        if (axis := unbound_axis(error)) is None:
            raise
        if axis != WORKERS:
            raise ValueError(
                f"Trainer: the optimizer exchanges over the axis {axis!r}, but a Trainer's workers "
                f"are the positions of {WORKERS!r}. Name that axis, or use make_step."
            ) from None
        return True
    return False


def _key_shape() -> jax.ShapeDtypeStruct:
    return jax.eval_shape(jax.random.key, 0)
