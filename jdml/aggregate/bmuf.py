"""BMUF: model averaging with momentum across rounds."""

from typing import Any

import jax
import optax

from jdml._checks import check_number
from jdml.aggregate.average_params import averaging
from jdml.aggregate.description import MethodDescription, Resume, described
from jdml.aggregate.rounds import align_rounds
from jdml.communicate.collectives.all_reduce import Axis
from jdml.communicate.compression import Compression
from jdml.communicate.frequency import Every, period_of
from jdml.sharding.user_mesh.methods import accepts_user_axis


@accepts_user_axis
def bmuf(
    axis: Axis,
    every: Every,
    block_momentum: float | None = None,
    block_learning_rate: float = 1.0,
    nesterov: bool = True,
    codec: Compression = None,
    topology: str | None = None,
) -> optax.GradientTransformationExtraArgs:
    """Blockwise model-update filtering: ``average_params`` with SGD as its outer optimizer.

    Let G be the difference between the mean of the workers' models and the global model w. Each
    round computes ``D <- eta D + zeta G; w <- w + D``. The workers continue from ``w``, or with
    ``nesterov`` from ``w + eta D``. This is SGD on the global model, with learning rate zeta and
    (Nesterov) momentum eta. ``eta = 0`` and ``zeta = 1`` is plain model averaging.

    If G is constant, each round moves the global model by ``zeta / (1 - eta)`` times G. By default
    this is K times the mean movement of the workers, which is the sum of their movements.

    fairseq multiplies G by ``(1 - eta) b`` for ``--block-lr b``, so that a constant G moves the
    model by b times G. Its option ``--use-nbm``, on by default, also adds ``eta D`` to the global
    model permanently. The equivalent here is ``block_learning_rate=(1 - eta**2) * b,
    nesterov=False``, and ``block_learning_rate=(1 - eta) * b`` without ``--use-nbm``.

    Args:
      axis: The worker axis.
      every: Local steps per round.
      block_momentum: eta, in ``[0, 1)``; ``None`` takes ``1 - 1/K`` for K workers.
      block_learning_rate: zeta, greater than 0.
      nesterov: Whether the workers start from the look-ahead point ``w + eta D``.
      codec: See :func:`jdml.aggregate.average_params`, also for bytes and errors.
      topology: See :func:`jdml.communicate.all_reduce_mean`.

    State kept: one model per worker; two more copies of the parameters, shared: the global model
    and D; with error feedback an f32 residual per worker.

    Raises:
      ValueError: an argument is out of range.

    Reference: Chen & Huo, "Scalable training of deep learning machines by incremental block
    training with intra-block parallel optimization and blockwise model-update filtering", 2016.
    """
    check_number("bmuf", "block_momentum", block_momentum, below=1, optional=True)
    check_number("bmuf", "block_learning_rate", block_learning_rate, above=0, hint="1 is usual")

    def build(eta: float) -> optax.GradientTransformationExtraArgs:
        outer = optax.sgd(block_learning_rate, momentum=eta, nesterov=nesterov)
        return averaging("bmuf", axis, every, outer, codec, topology)

    def build_for_axis() -> optax.GradientTransformationExtraArgs:
        """Builds the transformation inside ``shard_map``, where the number of workers is known."""
        return build(1 - 1 / jax.lax.axis_size(axis) if block_momentum is None else block_momentum)

    def convert(state: Any, resume: Resume) -> Any:
        """Adapts a restored state, and logs if the default momentum has changed."""
        old_eta, new_eta = (1 - 1 / k for k in (resume.saved_workers, resume.num_workers))
        if (
            block_momentum is None
            and "block_momentum" not in resume.changed_settings
            and old_eta != new_eta
        ):
            resume.say(
                f"bmuf's momentum changes with the number of workers, from {old_eta:.3g} to "
                f"{new_eta:.3g}; block_momentum={old_eta:.3g} would keep it"
            )
        return align_rounds(every, state, resume)

    method = optax.GradientTransformationExtraArgs(
        build(0.0).init,  # The initial state does not depend on the momentum.
        lambda *args, **extra: build_for_axis().update(*args, **extra),
    )
    settings = {
        "every": every,
        "block_momentum": block_momentum,
        "block_learning_rate": block_learning_rate,
        "nesterov": nesterov,
        "codec": codec,
        "topology": topology,
    }
    description = MethodDescription(
        "bmuf", "weights", period=period_of(every), settings=settings, convert=convert
    )
    return described(method, description)
