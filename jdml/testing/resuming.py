"""Checks that a run goes on from its checkpoint without a jump, on other workers or settings."""

import os
from collections.abc import Callable
from typing import Any

import jax
import numpy as np
import optax

from jdml._typing import PyTree
from jdml.sharding import make_mesh
from jdml.train import Checkpointer, TrainState, make_step
from jdml.train.step.compiled import Step, TrainStep

JUMP = 1.25
"""A resumed run jumps if its loss exceeds by this factor both the saved model's loss and the
highest one of the unchanged run."""


class StoppedRun:
    """A run over the axis ``"data"`` that has saved a checkpoint. All its steps get one batch.

    Args:
      loss_fn, params, batch: The problem. Every number of workers must divide the batch.
      tx: The whole chain.
      folder: For the checkpoint.
      num_workers: The number of workers that save it.
      num_steps: The steps before it; a resumed run takes as many.

    Attributes:
      saved: The state in the checkpoint, in NumPy and without its key.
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
        # Other workers start from one model, which fits a worker's samples less than its own did.
        of_model = float(jax.jit(loss_fn)(step.consensus(state)[0], batch, state.key)[0])
        self._losses = [before[-1], *self.train(step, state, num_steps)[1]]
        self._highest = max(of_model, *self._losses)

    def train(
        self, step: TrainStep, state: TrainState, num_steps: int
    ) -> tuple[TrainState, list[float]]:
        """The state after some more steps, and their losses."""
        losses = []
        for _ in range(num_steps):
            state, metrics = jax.block_until_ready(step(state, self._batch))
            losses.append(float(metrics["loss"]))
        return state, losses

    def restore(
        self, tx: optax.GradientTransformation | None = None, num_workers: int | None = None
    ) -> tuple[TrainStep, TrainState, list[str]]:
        """The step and the state for another chain or other workers, and the lines about these.

        Raises:
          ValueError: the chain or the checkpoint refuses the change.
        """
        init_state, step = self._made(tx or self._tx, num_workers or self._num_workers)
        lines: list[str] = []
        with Checkpointer(self._folder, read_only=True) as checkpointer:
            state = checkpointer.restore(init_state.abstract(self._params), say=lines.append).state
        return step, state, lines

    def try_going_on(
        self, tx: optax.GradientTransformation | None = None, num_workers: int | None = None
    ) -> tuple[bool, list[str]]:
        """Whether the loss goes on without a jump after :meth:`restore`, and that one's lines."""
        step, state, lines = self.restore(tx, num_workers)
        _, losses = self.train(step, state, self._num_steps)
        # A NaN is below nothing.
        is_smooth = all(loss <= JUMP * self._highest for loss in losses)
        keeps_learning = losses[-1] < losses[0] or self._losses[-1] > self._losses[0] / JUMP
        return is_smooth and keeps_learning, lines

    def check_other_workers(self) -> None:
        """Resumes on one worker, on two, and on twice as many.

        Raises:
          AssertionError: the loss jumps or stops falling, and the method says nothing.
        """
        for num_workers in sorted({1, 2, 2 * self._num_workers} - {self._num_workers}):
            try:
                goes_on, lines = self.try_going_on(num_workers=num_workers)
            except ValueError:  # such as a graph of another size; its user is told
                continue
            # This line is printed for every method, so it does not explain a jump.
            if not goes_on and all(x.startswith("the number of workers changes") for x in lines):
                raise AssertionError(
                    f"Resumed on {num_workers} workers of {self._num_workers}: the loss must keep "
                    "falling without a jump. Give the method's description a convert function, "
                    "which adapts its state or reports what has changed."
                )

    def _made(self, tx: optax.GradientTransformation, num_workers: int) -> Step:
        mesh = make_mesh({"data": num_workers}, devices=jax.devices()[:num_workers])
        return make_step(self._loss_fn, tx, mesh)
