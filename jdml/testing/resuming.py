"""Checks that training resumes from a checkpoint without a jump in the loss.

The resumed run may use another number of data-parallel workers, or another Optax chain.
``check_method`` uses this to test how a distributed training method converts its saved state.
"""

import os
from collections.abc import Callable
from typing import Any

import jax
import numpy as np
import optax

from jdml._typing import PyTree
from jdml.sharding import make_mesh
from jdml.train import Checkpointer, Step, TrainState, make_step
from jdml.train.step.train_step import TrainStep

JUMP = 1.25
"""The factor by which a resumed run's loss must rise to count as a jump.

The baseline is the larger of the saved model's loss and the unchanged run's highest loss.
"""


class StoppedRun:
    """A training run over the axis ``"data"`` that has saved a checkpoint to resume from.

    Args:
      loss_fn, params, batch: The training problem. Every step uses the same batch, whose size must
        be divisible by each number of workers that is tested.
      tx: The complete Optax chain.
      folder: The checkpoint directory.
      num_workers: The number of workers before the checkpoint.
      num_steps: The number of steps before the checkpoint, and again after resuming.

    Attributes:
      saved: The checkpointed state as NumPy arrays, without its random key.
    """

    def __init__(
        self,
        loss_fn: Callable[..., Any],
        params: PyTree,
        batch: PyTree,
        tx: optax.GradientTransformation,
        folder: str | os.PathLike[str],
        num_workers: int,
        num_steps: int,
    ) -> None:
        self._loss_fn, self._params, self._batch, self._tx = loss_fn, params, batch, tx
        self._folder, self._num_workers, self._num_steps = folder, num_workers, num_steps
        init_state, step = self._made(tx, num_workers)
        state, before = self.train(step, init_state(params), num_steps)
        with Checkpointer(folder) as checkpointer:
            checkpointer.track(step)
            checkpointer.save(num_steps, state, wait=True)
        self.saved = jax.tree.map(np.array, state._replace(key=()))
        # With a new number of workers, all start from the consensus model, which fits each worker's
        # examples less well than its local model did.
        consensus_loss = float(jax.jit(loss_fn)(step.consensus(state)[0], batch, state.key)[0])
        # The reference for resumed runs: the losses of training on without any change.
        self._losses = [before[-1], *self.train(step, state, num_steps)[1]]
        self._highest = max(consensus_loss, *self._losses)

    def train(
        self, step: TrainStep, state: TrainState, num_steps: int
    ) -> tuple[TrainState, list[float]]:
        """Runs ``num_steps`` steps; returns the new state and the losses."""
        losses = []
        for _ in range(num_steps):
            state, metrics = jax.block_until_ready(step(state, self._batch))
            losses.append(float(metrics["loss"]))
        return state, losses

    def restore(
        self, tx: optax.GradientTransformation | None = None, num_workers: int | None = None
    ) -> tuple[TrainStep, TrainState, list[str]]:
        """Restores the checkpoint, optionally with another chain or number of workers.

        Returns:
          The step function, the restored state, and the messages logged while restoring.

        Raises:
          ValueError: the chain or the checkpoint does not support the change.
        """
        init_state, step = self._made(tx or self._tx, num_workers or self._num_workers)
        messages: list[str] = []
        with Checkpointer(self._folder, read_only=True) as checkpointer:
            state = checkpointer.restore(
                init_state.abstract(self._params), say=messages.append
            ).state
        return step, state, messages

    def try_going_on(
        self, tx: optax.GradientTransformation | None = None, num_workers: int | None = None
    ) -> tuple[bool, list[str]]:
        """Restores the checkpoint and continues training.

        Returns:
          Whether the loss avoids a jump and keeps falling (if it clearly fell in the unchanged
          run), and the messages from :meth:`restore`.
        """
        step, state, messages = self.restore(tx, num_workers)
        _, losses = self.train(step, state, self._num_steps)
        # A NaN loss fails this comparison, so it counts as a jump.
        is_smooth = all(loss <= JUMP * self._highest for loss in losses)
        keeps_learning = losses[-1] < losses[0] or self._losses[-1] > self._losses[0] / JUMP
        return is_smooth and keeps_learning, messages

    def check_other_workers(self) -> None:
        """Resumes on one worker, on two, and on twice as many.

        Raises:
          AssertionError: the loss jumps or stops falling, and the method logs no explanation.
        """
        for num_workers in sorted({1, 2, 2 * self._num_workers} - {self._num_workers}):
            try:
                is_ok, lines = self.try_going_on(num_workers=num_workers)
            except ValueError:  # An explicit error is fine, e.g. for a graph of another size.
                continue
            # This message is logged for every method, so it does not explain a jump.
            if not is_ok and all(x.startswith("the number of workers changes") for x in lines):
                raise AssertionError(
                    f"Resumed on {num_workers} workers of {self._num_workers}: the loss must keep "
                    "falling without a jump. Give the method's description a convert function, "
                    "which adapts its state or reports what has changed."
                )

    def _made(self, tx: optax.GradientTransformation, num_workers: int) -> Step:
        mesh = make_mesh({"data": num_workers}, devices=jax.devices()[:num_workers])
        return make_step(self._loss_fn, tx, mesh)
