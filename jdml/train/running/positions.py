"""The position in the data as a checkpoint stores it, for any kind of source."""

from typing import Any, NamedTuple

import jax

from jdml.runtime.messages import all_gather
from jdml.train.running.loaders import IfResharded, ResumableLoader
from jdml.train.running.numbered_batches import NumberedBatches

_PER_PROCESS_KEY = (
    "jdml.processes.1"  # the entry of an iterator's state with those of all processes
)
_PROGRESS_KEY = "jdml.progress.1"


class DataProgress(NamedTuple):
    """What a run has done with its data, beyond what the source's own position says.

    Attributes:
      steps_per_epoch: The user's argument of this name; None if an epoch is the source's length.
      epoch_offset: A step ``n`` ends epoch ``(n + epoch_offset) / steps per epoch``. It differs
        from 0 after batches were skipped, or after the length of an epoch has changed.
      skipped: The value of ``skip_batches`` that has been applied, so that a resume skips no more.
      restarted_for: The ``num_steps`` of the call whose ``restart_data=True`` has been applied.
      origin: Identifies the checkpoint of another run from which this one has continued.
    """

    steps_per_epoch: int | None = None
    epoch_offset: int = 0
    skipped: int = 0
    restarted_for: int | None = None
    origin: str | None = None


def with_progress(position: Any, progress: DataProgress) -> Any:
    """Adds the progress to a position, unless it has nothing to say."""
    if progress == DataProgress():
        return position
    if isinstance(position, dict):
        return position | {_PROGRESS_KEY: progress._asdict()}
    return {_PROGRESS_KEY: progress._asdict() | {"position": position}}


def split_progress(stored: Any) -> tuple[Any, DataProgress]:
    """The inverse of :func:`with_progress`."""
    if not (isinstance(stored, dict) and _PROGRESS_KEY in stored):
        return stored, DataProgress()
    position = dict(stored)
    fields = dict(position.pop(_PROGRESS_KEY))
    return fields.pop("position", position), DataProgress(**fields)


def gather_iterator_states(local_state: Any) -> Any:
    """An iterator's ``state()`` for a checkpoint, with those of all processes if they differ."""
    states = all_gather(local_state, "the position of its data")
    if isinstance(local_state, dict) and any(state != states[0] for state in states):
        return {**states[0], _PER_PROCESS_KEY: states}
    return local_state


def advance_position(position: Any, num_steps: int) -> Any:
    """A run's position after ``num_steps`` calls of ``Trainer.step`` on the user's own batches.

    The position of a function of the step's number advances. That of a loader stays.
    """
    others = {"global_rows", _PROGRESS_KEY}
    is_numbered = isinstance(position, dict) and position.keys() - others == {"step"}
    return position | {"step": position["step"] + num_steps} if is_numbered else position


def restore_position(data: Any, position: Any, if_resharded: IfResharded) -> None:
    """Lets a result of :func:`resumable` go on from the position in a checkpoint.

    Raises:
      ValueError: the position is that of other data, or of other shards of it.
    """
    if isinstance(data, ResumableLoader | NumberedBatches):
        data.saved_batch_sizes = set(position.get("global_rows", ()))
    if isinstance(data, ResumableLoader):
        data.restore(position, if_resharded)
    elif not (isinstance(position, dict) and _PER_PROCESS_KEY in position):
        data.restore(position)
    elif len(states := position[_PER_PROCESS_KEY]) == jax.process_count():
        data.restore(states[jax.process_index()])
    elif if_resharded == "continue":
        data.restore(states[0])
    elif if_resharded == "refuse":
        raise ValueError(
            f"the run saved a different state of its {type(data).__name__} for each of "
            f"{len(states)} processes, and now has {jax.process_count()}. Resume with "
            f"{len(states)}, or pass if_resharded='restart', which repeats all batches so far, or "
            "'continue', which gives every process the state of the first."
        )
