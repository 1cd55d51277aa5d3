"""Encodes and restores the data position that is stored with each checkpoint.

The position is the JSON value of the data iterator's ``state()``. This module adds two optional
entries to it: the states of all processes, if they differ, and the run's ``DataProgress``.
"""

from typing import Any, NamedTuple

import jax

from jdml.runtime.messages import all_gather
from jdml.train.running.loaders import IfResharded, ResumableLoader
from jdml.train.running.numbered_batches import NumberedBatches

_PER_PROCESS_KEY = "jdml.processes.1"  # holds the list of all processes' iterator states
_PROGRESS_KEY = "jdml.progress.1"


class DataProgress(NamedTuple):
    """Data bookkeeping that the iterator's state lacks. Checkpoints store these field names.

    Attributes:
      steps_per_epoch: The user's ``steps_per_epoch``, or None if an epoch is the source's length.
      epoch_offset: After step ``n``, ``(n + epoch_offset) / steps per epoch`` epochs are complete.
        It is nonzero if batches were skipped, or if the epoch length has changed.
      skipped: The value of ``skip_batches`` that was applied, so that a resume does not skip again.
      restarted_for: The ``num_steps`` of the call whose ``restart_data=True`` was applied.
      origin: Identifies the checkpoint of another run from which this run continued.
    """

    steps_per_epoch: int | None = None
    epoch_offset: int = 0
    skipped: int = 0
    restarted_for: int | None = None
    origin: str | None = None


def with_progress(position: Any, progress: DataProgress) -> Any:
    """Returns the position with ``progress`` added, unless all its fields are defaults."""
    if progress == DataProgress():
        return position
    if isinstance(position, dict):
        return position | {_PROGRESS_KEY: progress._asdict()}
    return {_PROGRESS_KEY: progress._asdict() | {"position": position}}


def split_progress(stored: Any) -> tuple[Any, DataProgress]:
    """Returns ``(position, progress)``; the inverse of :func:`with_progress`."""
    if not (isinstance(stored, dict) and _PROGRESS_KEY in stored):
        return stored, DataProgress()
    position = dict(stored)
    fields = dict(position.pop(_PROGRESS_KEY))
    return fields.pop("position", position), DataProgress(**fields)


def gather_iterator_states(local_state: Any) -> Any:
    """Returns an iterator's state for a checkpoint, including every process's if they differ."""
    states = all_gather(local_state, "the position of its data")
    if all(state == states[0] for state in states):
        return local_state
    return (states[0] if isinstance(local_state, dict) else {}) | {_PER_PROCESS_KEY: states}


def advance_position(position: Any, num_steps: int) -> Any:
    """Returns the position after ``num_steps`` calls of ``Trainer.step`` in a custom loop.

    The position advances if batches come from a function of the step number. A loader's position is
    unchanged.
    """
    extra_keys = {"global_rows", _PROGRESS_KEY}
    is_numbered = isinstance(position, dict) and position.keys() - extra_keys == {"step"}
    return position | {"step": position["step"] + num_steps} if is_numbered else position


def restore_position(data: Any, position: Any, if_resharded: IfResharded) -> None:
    """Moves an iterator from :func:`make_resumable` to the position saved in a checkpoint.

    A ``ResumableLoader`` interprets ``if_resharded`` itself. For other iterators it applies if
    per-process states were saved by a different number of processes: ``"continue"`` restores the
    state of process 0, ``"restart"`` leaves the iterator as it is, and ``"refuse"`` raises.

    Raises:
      ValueError: the position belongs to different data, or to different data shards.
    """
    if isinstance(data, ResumableLoader | NumberedBatches):
        # "global_rows" holds the global batch sizes that the run has used.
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
