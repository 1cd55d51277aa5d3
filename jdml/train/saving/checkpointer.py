"""Saves and restores checkpoints asynchronously and atomically, and verifies their contents.

Orbax writes the arrays in the background, and a step becomes visible only when it is complete. This
module adds:

- a checksum (digest) of every array, which is verified when the array is read, with a fallback to
  the newest checkpoint that passes;
- a JSON metadata *record*, with which a checkpoint of another model or configuration is rejected
  before any array is read;
- errors that name the original cause and the path;
- a check that the folder holds nothing but checkpoints of this library.
"""

import copy
import errno
import hashlib
import json
import logging
import os
import shutil
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, Literal, NamedTuple, Self, TypeVar, get_args

import jax
import numpy as np
from flax import nnx
from jax.sharding import Mesh

from jdml import __version__
from jdml._checks import abridged, check_choice, check_int, quoted
from jdml._internals.processes import call_before_threads_end
from jdml._typing import PyTree
from jdml.runtime.hosts import join_launched_job
from jdml.runtime.messages import all_gather, run_on_rank0
from jdml.runtime.preemption import PreemptionChecks
from jdml.runtime.storage import scheme_of
from jdml.runtime.warn import warn, warn_once_per_job
from jdml.runtime.warning_categories import CheckpointWarning as CheckpointWarning
from jdml.runtime.watchdog import set_status
from jdml.runtime.wording import format_bytes
from jdml.sharding.mesh import Sizes
from jdml.sharding.multihost.example_order import known_orders
from jdml.train.saving import (
    arguments,
    leaves,
    method_records,
    reading,
    record,
    residuals,
    rewinding,
)
from jdml.train.saving import file_lock as claims
from jdml.train.saving import folder as folders
from jdml.train.saving.best_step import describe_rule, get_default_mode
from jdml.train.saving.inputs import (
    PreparedStep,
    ScriptInputs,
    describe_kept_hyperparameters,
    get_train_step,
)
from jdml.train.saving.repeated import find_unsaved_changes
from jdml.train.saving.residuals import ResidualPolicy as ResidualPolicy
from jdml.train.saving.retention import RetentionPolicy
from jdml.train.saving.target import RestoreTarget, with_shardings, with_shared_variables
from jdml.train.saving.worker_states import WorkerState, find_worker_state, follow_worker_state

T = TypeVar("T")

_log = logging.getLogger(__name__)


class Restored(NamedTuple):
    """The contents of a checkpoint that was read.

    Attributes:
      state: The pytree of arrays, with the requested shardings.
      data: The small JSON part (the position in the training data), or ``None``.
      step: The step at which the checkpoint was saved.
    """

    state: PyTree
    data: Any
    step: int


class Checkpointer:
    """Checkpoints of one run in one folder.

    Every process of a job creates a ``Checkpointer`` and makes the same calls on it. The folder
    must be visible to all of them.

    Examples:
      >>> import tempfile, jax.numpy as jnp
      >>> from jdml.train import Checkpointer
      >>> create = lambda: {"w": jnp.zeros(3)}
      >>> with tempfile.TemporaryDirectory() as folder:
      ...     for _ in range(2):  # like two starts of a script
      ...         with Checkpointer(folder) as checkpoints:
      ...             state, _, step = checkpoints.restore(create, missing_ok=True)
      ...             print(step, state["w"])
      ...             checkpoints.save(step + 1, {"w": state["w"] + 1})
      0 [0. 0. 0.]
      1 [1. 1. 1.]

    Args:
      folder: A folder that holds only these checkpoints, on a disk or in a bucket (``gs://…``,
        ``s3://…``). It is created if it is missing.
      config: Mapping or dataclass with the settings that must be equal for a run to be resumed.
        Leave out settings that may change, such as the number of steps. ``None`` checks no
        configuration. Fields that were added to a dataclass after the checkpoint was saved must
        have their default values.
      defaults_of: If ``config`` is a mapping with some fields of a dataclass, that dataclass; or a
        mapping with the defaults.
      may_change: Keys of ``config`` that are saved, but may differ when the run is resumed;
        nested ones as ``"model.remat"``.
      keep: Number of latest checkpoints to keep. An older one is removed after a newer one is
        complete, unless other files were put into its folder.
      keep_every: Checkpoints whose step is a multiple of this number are kept too; 0 keeps none.
        By default it is the value with which the folder's newest checkpoint was saved.
      best_metric: Name of a metric by which the best checkpoints are kept as well. By default it
        is the one that the run has used so far, with its mode, and ``save`` may then omit it.
      best_mode: Whether the smallest (``"min"``) or largest (``"max"``) value of the metric is
        best. It is needed unless the metric is a loss, or the folder has stored its mode.
      keep_best: Number of best checkpoints to keep.
      read_only: If True, the folder is neither created nor tested for writing, and ``save`` raises.

    Attributes:
      last_record: The record of the last save of this object, unless it has failed; or ``{}``.
        Its ``digests`` are computed in the background, and may be empty until :meth:`wait`.
      restored_record: The record of the checkpoint that ``restore`` has read last, or ``{}``.
      has_failed: Whether this process has seen its last save fail.
      damaged: The steps that ``restore`` has skipped. The next save renames their folders.
      rewound_to: The last ``step=`` of a restore from which the run has continued, or ``None``.
        Checkpoints record it, so a restarted script can tell that it has already rewound.
      restored_with: For each step that ``restore`` has read, its argument ``residual``.
      about_model: Extra metadata for each record: ``ema``, the decay of
        a moving average; ``adapters``, the rank and alpha of each; a Trainer's ``plan``;
        ``stage_layers``, the assignment of layers to pipeline stages; and the
        ``guarantee`` of a private run.

    Raises:
      ValueError: the folder holds other files, or checkpoints of another configuration. The message
        names what was found, and nothing is written.
      OSError: the folder cannot be created or written, or its disk is full. The error has the path.
    """

    def __init__(
        self,
        folder: str | os.PathLike[str],
        config: Any = None,
        *,
        keep: int = 3,
        best_metric: str | None = None,
        best_mode: str | None = None,
        keep_best: int = 1,
        read_only: bool = False,
        defaults_of: Any = None,
        may_change: Collection[str] = (),
        keep_every: int | None = None,
    ) -> None:
        if keep_every is not None:
            check_int("Checkpointer", "keep_every", keep_every, 0, hint="it counts steps")
        if keep < 1 or keep_best < 1:
            raise ValueError(f"keep and keep_best must be at least 1, got {keep} and {keep_best}.")
        if best_mode not in (None, "min", "max"):
            raise ValueError(f'best_mode must be "min" or "max", got {best_mode!r}.')
        # This imports Orbax. The first save would be too late, because it may follow a stop signal.
        from jdml.train.saving.writing import CheckpointWriter

        self._make_writer = CheckpointWriter
        self.folder = folders.absolute(folder)
        self.read_only = read_only
        self._config = record.config_to_json(config)
        config_defaults = None if isinstance(config, Mapping) else config
        self._defaults_of = config_defaults if defaults_of is None else defaults_of
        self._may_change = may_change
        self._keep = arguments.to_json(keep)
        self._required_metric = best_metric
        # `save` opens the writer on demand. `close` and a failed save discard it.
        self._writer: CheckpointWriter | None = None
        # The step of the background save, from `save` until `wait` has seen its outcome.
        self._saving: int | None = None
        self.last_record: record.Json = {}
        self.restored_record: record.Json = {}
        self.has_failed = False
        self._claimed = False
        self._has_warned_of_data = False
        # The run's inputs that `track` has recorded.
        self._inputs: ScriptInputs | None = None
        # The state of `jdml.jit(workers=)` in the tree that was last saved or restored.
        self._worker_state: WorkerState | None = None
        self.damaged: set[int] = set()
        self.restored_with: dict[int, ResidualPolicy] = {}
        self.about_model: dict[str, Any] = {}
        self._wait_for_folder()
        folders.check_only_checkpoints(self.folder)
        if newest := reading.newest_record(self.folder):
            self._check_config(newest["step"], newest)
        self.keep_every: int = newest.get("keep_every", 0) if keep_every is None else keep_every
        stored_rule = newest.get("best", {})
        if best_metric is None and stored_rule:  # Otherwise the best step would be removed.
            best_metric, best_mode = stored_rule["metric"], None
        if best_mode is None and best_metric is not None:
            is_stored = best_metric == stored_rule.get("metric")
            best_mode = (
                stored_rule["mode"] if is_stored else get_default_mode("Checkpointer", best_metric)
            )
        self._best = best_metric, best_mode or "min", keep_best
        self.rewound_to: int | str | None = newest.get("rewound_to")
        # The record that `restore` has read as the newest, unless the run has been rewound since.
        self._resumed_record: record.Json = {}
        # The step that `restore` was asked for, until the next save.
        self._chosen_step: int | None = None
        self._has_chosen_best = False
        # The newest step that this object has saved or read, unless the loop has gone back since.
        self._held_step = -1
        self._has_explained_rewind = False
        if not read_only:
            join_launched_job()
            folders.probe(self.folder)

    def steps(self) -> list[int]:
        """Returns the steps that have a complete checkpoint, in ascending order."""
        return folders.complete_steps(self.folder)

    def latest_step(self) -> int | None:
        """Returns the step of the newest complete checkpoint, or ``None``."""
        return folders.latest_step(self.folder)

    def claim(self) -> None:
        """Locks the folder for this run until :meth:`close` or the end of the process.

        ``fit`` calls this before it compiles the step; otherwise the first ``save`` does. Every
        process must call it.

        Raises:
          OSError: another run saves to the folder (the message names its process, machine and
            start time), or a process does not see the files that process 0 writes there.
        """
        lock, what = self.folder / folders.LOCK, f"the run in {self.folder}"
        if self._claimed:
            claims.check_still_held(lock, what)
            return
        # Unlike `run_on_rank0`, an all-gather detects a process that makes another call.
        all_gather(None, "locking the checkpoint folder")
        run_on_rank0(lambda: claims.acquire(lock, what))
        # Set before the check, so that `close` releases the lock even if the check fails.
        self._claimed = True
        folders.check_shared(self.folder)

    def track(
        self,
        step: PreparedStep,
        params: PyTree = None,
        key: jax.Array | int | None = None,
        model_state: PyTree = None,
        *,
        digests: dict[str, Any] | None = None,
    ) -> None:
        """Records a run's inputs with each checkpoint, so that :meth:`restore` notices changes.

        These are the frozen weights, the hyperparameters and the distributed training methods of
        the step, and the given arguments of ``init_state``. ``run`` and ``fit`` call this method. A
        custom training loop calls it in every process, after ``init_state`` or its ``abstract``.
        ``digests`` are recorded with those of the initial weights.
        """
        is_tracked = self._inputs is not None and self._inputs.covers(step)
        if not is_tracked or jax.tree.leaves((params, key, model_state)):
            self._inputs = ScriptInputs(step, params, key, model_state, digests)

    def check_room(self, state: PyTree) -> None:
        """Raises ``OSError`` if the disk lacks space for one checkpoint of ``state``.

        Call it before the step is compiled, so that the error comes early.

        Args:
          state: Pytree of arrays or of ``ShapeDtypeStruct``.
        """
        if scheme_of(self.folder):
            return
        needed = sum(x.size * x.dtype.itemsize for x in jax.tree.leaves(state))
        free = shutil.disk_usage(self.folder).free
        if free < needed:
            raise OSError(
                errno.ENOSPC,
                f"one checkpoint takes {format_bytes(needed)} and up to {self._keep + 1} are kept, "
                f"but {format_bytes(free)} are free; {folders.HINTS[errno.ENOSPC]}",
                str(self.folder),
            )

    def save(
        self,
        step: int | np.integer | jax.Array | nnx.Variable,
        state: PyTree,
        data: Any = None,
        metrics: Mapping[str, float] | None = None,
        wait: bool = False,
        *,
        per_process_data: bool = False,
    ) -> None:
        """Saves in the background; the state may be donated as soon as this returns.

        If the previous save is still running, this call waits for it, as does the end of the
        program. Hashing and writing run in the background, and the processes that hold a replicated
        array share its writing. If their copies differ, the first replica is saved, and a
        ``CheckpointWarning`` follows when the save has ended.

        Args:
          step: An integer, or a counter such as ``state.step`` or ``optimizer.step``. It must be
            greater than that of every saved checkpoint. The newest step may be repeated if this
            object has saved or restored it: nothing is written, and a warning names any new values.
            After ``restore(state, step=N)``, any step from N on is allowed, and those after N
            are first moved to a subfolder such as ``abandoned-1``; see :meth:`rewind`.
          state: Any pytree of arrays, random keys and numbers, on devices or on the host. Host
            values get JAX's dtypes, so 32 bits by default. It may hold NNX objects, as
            ``(model, optimizer)`` does. Functions and the other static leaves of Equinox modules
            are not saved; :meth:`restore` takes them from its argument.
          data: A small value that JSON can represent, such as ``state()`` of the training data.
            If it differs between processes, that of process 0 is saved, with a warning.
          metrics: Numbers to store with the checkpoint, taken from process 0. They must include
            ``best_metric`` if set.
          wait: Whether to return only when the checkpoint is on disk.
          per_process_data: Whether to save every process's ``data``. :meth:`restore` then returns
            a list in the order of ``jax.process_index()``, even for a single process.

        Raises:
          ValueError: the step is not greater than the saved ones, a leaf is not numeric, a metric
            is not a number, or JSON cannot represent ``data``.
          OSError: this save or the previous one failed. The error has the path and says what to do.
        """
        self._check_writable()
        step = arguments.to_step_number("save", step)
        check_int("save", "step", step, 0)
        set_status(f"saving step {step}", rare=True)
        self._wait_for_folder()
        arrays = arguments.to_arrays(state)
        metric_values = arguments.to_metrics(metrics)
        data = self._gather_data(step, arguments.to_json(data), per_process_data)
        self._rewind_if_needed(step, arrays, metric_values)
        if saved := self._find_own_record(step):
            if changes := find_unsaved_changes(saved, arrays, data, metric_values):
                warn_once_per_job(
                    f"save: step {step} already has a checkpoint, so the new values of "
                    f"{abridged(changes, 3)} are not saved. Pass a greater step to save them.",
                    CheckpointWarning,
                )
            return
        self._check_has_best_metric(metric_values)
        # Lock the folder, and clean up after interrupted saves and damaged checkpoints.
        self.claim()
        if self._writer is None:
            if jax.process_index() == 0:
                folders.remove_interrupted(self.folder)
            all_gather(None)  # no process lists the folder before the removal
            self._find_broken()
            all_gather(None)  # all have listed the folder before a step is renamed
        self._set_damaged_aside()
        newest = self.latest_step()
        if newest is not None and step <= newest:
            raise ValueError(
                f"cannot save step {step} in {self.folder}: steps must increase, and the newest "
                f"checkpoint there is step {newest}. Resume from it, or use another folder."
            )
        metadata = {
            "format": record.FORMAT,
            "step": step,
            "config": self._config,
            "leaves": leaves.get_leaf_infos(arrays),
            "digests": {},
            "upper_digests": {},
            "residuals": sorted(residuals.residual_paths(state)),
            "data": data,
            "metrics": metric_values,
            "keep": self._keep,
            "jax": jax.__version__,
            "jdml": __version__,
        }
        if self.rewound_to is not None:
            metadata["rewound_to"] = self.rewound_to
        if self.keep_every:
            metadata["keep_every"] = int(self.keep_every)
        best_metric, best_mode, _ = self._best
        if best_metric is not None:
            previous = reading.newest_record(self.folder)
            metadata["best"] = describe_rule(best_metric, best_mode, previous)
        if self._inputs is not None:
            metadata["inputs"] = self._inputs.as_json()
            metadata["methods"] = method_records.as_json(self._inputs)
        elif worker_state := self._find_worker_state(state):
            metadata |= worker_state.as_json()
        metadata |= copy.deepcopy(self.about_model)  # the record is written in the background
        self._saving, self.has_failed = step, False
        try:
            if self._writer is None:
                self._writer = self._make_writer(
                    RetentionPolicy(self.folder, self._keep, self.keep_every, *self._best)
                )
            self._writer.start_saving(step, arrays, metadata)
        except Exception as error:
            raise self._handle_save_failure(error) from None
        self.last_record = metadata
        self._held_step = step
        _still_saving.add(self)
        if wait:
            self.wait()

    def rewind(self, step: int | np.integer | jax.Array | nnx.Variable) -> None:
        """Moves the checkpoints after ``step`` to a subfolder such as ``abandoned-1``.

        The first :meth:`save` after ``restore(state, step=N)`` does this by itself, with one
        exception: if this object has also saved or restored a later step, and is given a still
        later one, the loop may have only evaluated step N. Only a step of ``jdml.jit`` that has
        restored the state reports that it trains it. Call this method to rewind any other such
        loop, or a second folder of the run, such as its best models. Every process must call it.
        """
        self._check_writable()
        step = arguments.to_step_number("rewind", step)
        check_int("rewind", "step", step, 0)
        self._wait_for_folder()
        self.claim()
        self._set_damaged_aside()
        rewinding.set_later_steps_aside(self.folder, step)
        if self.last_record.get("step", -1) > step:
            self.last_record = {}
        if self._resumed_record.get("step", -1) > step:
            self._resumed_record = {}
        self._held_step = min(self._held_step, step)
        is_best = self._has_chosen_best and step == self._chosen_step
        self.rewound_to = "best" if is_best else step
        self._chosen_step = None

    def until_preemption(self, batches: Iterable[T]) -> Iterator[T]:
        """Yields the batches until a SIGTERM, and then ends after the same one in all processes.

        Use it for a loader with worker processes, as in Grain and PyTorch. A scheduler's SIGTERM
        also kills those, and the loader's error would end the loop before it has saved. Without a
        signal, that error is raised, and the other processes raise one that quotes it.

        After the loop, save and call :meth:`reached_preemption`, which describes the handler. With
        several processes, each batch takes one small collective.

        Examples:
          >>> import sys, tempfile
          >>> from jdml.train import STOPPED, Checkpointer
          >>> state, number = 0.0, 0
          >>> with tempfile.TemporaryDirectory() as folder, Checkpointer(folder) as saver:
          ...     for batch in saver.until_preemption([1.0, 2.0]):
          ...         state, number = state + batch, number + 1
          ...     saver.save(number, state)
          ...     if saver.reached_preemption(number):
          ...         sys.exit(STOPPED)
        """
        return _preemption.read_until_reached(self, batches)

    def reached_preemption(self, step: int | np.integer | jax.Array | nnx.Variable) -> bool:
        """Returns True, from the same step on in all processes, after a SIGTERM to any of them.

        The loop should then save, and exit with ``jdml.train.STOPPED``. All processes must call
        this after the same steps. Until a signal arrives, it neither communicates nor waits for
        the devices.

        The first call replaces the handler of SIGTERM, so make it in the main thread.
        :meth:`close` restores the handler, and passes it a signal that came too late for the loop.

        Args:
          step: The step that has just been taken, as for :meth:`save`.
        """
        number = arguments.to_step_number_without_waiting("reached_preemption", step)
        if self._chosen_step is not None and number == self._chosen_step + 1 < self._held_step:
            self._held_step = self._chosen_step  # The loop continues from the chosen step.
        return _preemption.is_reached(self, number)

    def check(self) -> None:
        """Raises the error of a save that failed in the background; call it after every step.

        It does not wait for a running save.

        Raises:
          OSError: the last save failed. The error has the path and says what to do.
        """
        if self._writer is not None and not self._writer.is_saving():
            self.wait()

    def wait(self) -> None:
        """Waits until the last save is on disk.

        Raises:
          OSError: the save failed. The error has the path and says what to do.
        """
        _still_saving.discard(self)
        if self._writer is None or self._saving is None:
            return
        try:
            unequal_paths = self._writer.wait()
        except Exception as error:
            raise self._handle_save_failure(error) from None
        step, self._saving = self._saving, None
        if unequal_paths:
            _warn(
                f"The processes hold different values of {quoted(unequal_paths)}, which should be "
                f"replicated. The checkpoint of step {step} has the first replica. Create the "
                "state from the same values in all processes."
            )

    def close(self) -> None:
        """Waits for the last save, ends the background threads, and releases the folder's lock.

        After :meth:`reached_preemption`, it also restores the handler of SIGTERM.
        """
        try:
            self.wait()
        finally:
            writer, self._writer = self._writer, None
            if writer is not None:
                writer.close()
            if self._claimed:
                self._claimed = False
                claims.release(self.folder / folders.LOCK)
            _preemption.release(self)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def restore(
        self,
        abstract_state: PyTree | Callable[[], PyTree] | None,
        step: int | Literal["best", "last"] | None = None,
        residual: ResidualPolicy = "mean",
        *,
        only: str | Sequence[str] | None = None,
        per_worker: Collection[str] = (),
        say: Callable[[str], None] | None = None,
        mesh: Mesh | Sizes | None = None,
        specs: PyTree = None,
        missing_ok: bool = False,
    ) -> Restored:
        """Reads a checkpoint or a part of it, with the requested shardings.

        The shardings may differ from those with which the checkpoint was saved. The digest of every
        array is compared with the saved one. If the newest checkpoint is damaged, it is skipped
        with a ``CheckpointWarning``, and the newest intact one is read. The damaged checkpoint is
        renamed, not deleted, when the run saves again. If another job removes the newest
        checkpoint while it is read, its successor is read instead.

        The residuals of error feedback (leaves in a NamedTuple's field ``residual``) can be
        restored on another number of workers. An exchange averages over the workers, so by default
        the mean residual is preserved, and with it the effect of the unsent error.

        To read a part, pass a state that lacks some of the top-level entries:
        ``restore({"params": abstract.params})``.

        The whole state from ``init_state.abstract`` may belong to a script that has changed. Each
        transformation in its Optax chain gets its saved state, even if its position has changed. A
        new transformation is initialized, and a new schedule starts at the restored step. A warning
        lists unused saved state, and frozen weights whose values have changed (see :meth:`track`).
        If the number of workers differs, each resumes from the mean of the saved workers. The state
        of a distributed training method is matched field by field, so its codec and other settings
        may change.

        In any other state, Optax chains may gain or lose transformations, such as clipping or a
        schedule, as long as they keep their moments. A state from ``jdml.jit(workers="data")`` is
        also converted to another number of workers and to new settings of its methods.

        A constant of ``optax.inject_hyperparams`` takes the script's value if that has changed, and
        otherwise keeps one that a hook has set. Checkpoints of jdml 0.3 do not record the script's
        values, and neither do those of a custom loop, so the saved values are used and reported.

        Args:
          abstract_state: The state, its shapes, or a function without arguments that creates it,
            which is only traced. NNX objects come back as new objects. Without ``mesh`` the arrays
            get the shardings of this state, or this process's first device if it has none.
            ``None`` reads everything that was saved, as ``{path: array}`` on that device.
          step: The step to read, or ``"best"`` for that of ``best_metric``; by default the newest.
          residual: How the residuals of K workers are restored on K': ``"mean"`` keeps their mean;
            ``"sum"`` keeps their total, which then weighs ``K / K'`` times as much; ``"reset"``
            sets them to zero and reads none, even on the same number of workers, and even if only
            one of the checkpoint and the new state has residuals.
          only: If ``abstract_state`` is ``None``: patterns of the leaf paths to read, such as
            ``"params/*"``.
          per_worker: Paths of leaves with a worker dim. If another number of workers saved them,
            each worker gets their mean. The state from ``init_state.abstract`` does not need this.
          say: Receives a message for each harmless change to the script; by default these are
            warnings too.
          mesh: The mesh for the arrays, or its sizes. Each device reads only its own shards.
          specs: The layout on ``mesh``: rules, or the specs of the parameters, as for ``init``.
          missing_ok: If the folder has no checkpoint, return the given or a newly created state,
            and the step 0. Checkpoints whose arrays are damaged remain an error.

        Raises:
          ValueError: the checkpoint has another model or configuration, or it was saved by another
            number of workers and has values per worker that cannot be converted. The message names
            each difference, and no array is read.
          OSError: there is no such checkpoint, or none is intact. The message says why for each.
        """
        join_launched_job()
        set_status("restoring a checkpoint", rare=True)
        self._wait_for_folder()
        check_choice("", "residual", residual, get_args(ResidualPolicy))
        if only is not None and abstract_state is not None:
            raise ValueError(
                "restore: `only` can be used only if the state is None; leave out one of the two."
            )
        if isinstance(abstract_state, RestoreTarget):
            target = abstract_state
        else:
            target = RestoreTarget(abstract_state, mesh, specs)
        if missing_ok:
            target.check_has_values()
        if rewinding.means_newest(step):
            self._find_broken()
        steps = reading.agreed_steps(self.folder, limit=1)
        inputs: ScriptInputs | WorkerState | None = self._find_worker_state(target.given)
        if missing_ok and not steps:
            return Restored(target.initial_state(), None, 0)
        shapes = target.shapes()
        if static := leaves.find_static_paths(shapes):
            # jax.jit turns a module's Python numbers into arrays, which are saved.
            static -= set(reading.newest_record(self.folder).get("leaves", ()))
        abstract_state = with_shardings(leaves.remove_leaves(shapes, static))
        if abstract_state is not None:
            leaves.check_shardings(leaves.by_path(abstract_state))
        if not steps:
            message = "no checkpoint; pass missing_ok=True if this may be the first start"
            raise FileNotFoundError(errno.ENOENT, message, str(self.folder))
        chosen = rewinding.find_chosen_step(self.folder, step)
        if (train_step := get_train_step(abstract_state)) is not None:
            self.track(train_step)
            inputs = self._inputs
        say = say or _warn_of_change
        read_args = (
            abstract_state,
            residual,
            only,
            frozenset(per_worker),
            inputs,
            say,
            target.initial_leaves,
        )

        def read(number: int) -> Restored:
            metadata = reading.read_agreed_record(self.folder, number)
            self._check_config(number, metadata)
            state = reading.read_step(self.folder, number, metadata, *read_args)
            state = leaves.replace_leaves(shapes, leaves.by_path(state)) if static else state
            self.restored_with[number], self.restored_record = residual, metadata
            if abstract_state is not None:
                self._chosen_step = chosen
                self._has_chosen_best = isinstance(step, str) and step == "best"
                if chosen is None:
                    self._resumed_record = metadata
                if chosen in (None, steps[-1]):
                    self._held_step = number
            if abstract_state is not None and train_step is None:
                for message in describe_kept_hyperparameters(state, target.initial_leaves):
                    say(message)
            if isinstance(inputs, WorkerState):
                follow_worker_state(jax.tree.leaves(target.given), jax.tree.leaves(state))
            return Restored(with_shared_variables(state, shapes), metadata["data"], number)

        restored = reading.retry_if_removed(lambda: self._read_first_intact(read, chosen))
        known_orders.add_state(restored.state)
        return restored

    def _read_first_intact(self, read: Callable[[int], Restored], step: int | None) -> Restored:
        """Reads the given step, or else tries the checkpoints from newest to oldest."""
        reasons = []
        for candidate in reading.agreed_steps_from_newest(self.folder) if step is None else [step]:
            try:
                return read(candidate)
            except reading.DamagedCheckpoint as reason:
                reasons.append(f"step {candidate}: {reason}")
                if step is None:
                    self.damaged.add(candidate)
                    _warn(f"Checkpoint of step {candidate} in {self.folder} skipped: {reason}.")
        raise OSError(
            errno.EIO,
            f"no checkpoint could be restored:{record.format_list(reasons)}\nRestore another copy "
            "of the folder, or start a new run in another folder",
            str(self.folder),
        )

    def metadata(self, step: int) -> dict[str, Any]:
        """Returns the checkpoint's record: leaves, configuration, data, metrics and versions.

        Raises:
          OSError, ValueError: the record cannot be read, or is damaged.
        """
        return reading.read_record(self.folder, step)

    def _check_writable(self) -> None:
        if self.read_only:
            raise ValueError(
                f"{self.folder} was opened with read_only=True; open it without this option to "
                "save."
            )

    def _check_has_best_metric(self, metrics: Mapping[str, float]) -> None:
        if self._required_metric is not None and self._required_metric not in metrics:
            raise ValueError(
                f"save() needs metrics with {self._required_metric!r}, which selects the best "
                f"checkpoints; got {sorted(metrics)}."
            )

    def _rewind_if_needed(
        self, step: int, arrays: Mapping[str, jax.Array], metrics: Mapping[str, float]
    ) -> None:
        """Abandons the later checkpoints if the loop continues from an earlier one."""
        chosen = self._chosen_step
        if chosen is None or step < chosen:
            return
        own = self._find_own_record(step)
        if own and (step == chosen or not find_unsaved_changes(own, arrays, None, {})):
            return  # The loop only repeats the newest save.
        self._check_has_best_metric(metrics)
        newest = max(reading.agreed_steps(self.folder, limit=1), default=-1)
        if step > newest and self._held_step > chosen:
            # The loop has had the newest state too, and may have only evaluated the other.
            if not self._has_explained_rewind:
                rewinding.log_kept_steps(chosen, self._held_step)
            self._has_explained_rewind = True
        elif newest > chosen or not (self.last_record or self._resumed_record):
            self.rewind(chosen)
        self._chosen_step = None

    def _find_own_record(self, step: int) -> record.Json | None:
        """Returns the record of ``step`` if it is the newest, and this object saved or read it."""
        own = self.last_record or self._resumed_record or self.restored_record
        if own.get("step") != step or step in self.damaged:
            return None
        intact = set(reading.agreed_steps(self.folder)) - self.damaged
        return own if step == max(intact, default=None) else None

    def _gather_data(self, step: int, data: Any, per_process: bool) -> Any:
        """Returns the data to save. As a save's first message, it also detects a lone caller."""
        if per_process:
            return all_gather(data, f"Checkpointer.save({step}, per_process_data=True)")
        digest = hashlib.sha256(json.dumps(data, sort_keys=True).encode()).hexdigest()
        digests = all_gather(digest, f"Checkpointer.save({step})")
        if len(set(digests)) > 1 and not self._has_warned_of_data:
            self._has_warned_of_data = True
            warn(
                "save: the processes pass different `data`, and only that of process 0 is saved. "
                "To save all, pass per_process_data=True, and use data[jax.process_index()] after "
                "restoring.",
                CheckpointWarning,
            )
        return data

    def _find_worker_state(self, tree: PyTree) -> WorkerState | None:
        found = find_worker_state(tree, self._worker_state)
        self._worker_state = found or self._worker_state
        return found

    def _wait_for_folder(self) -> None:
        """Waits for this process's pending saves to the folder, including other checkpointers'.

        Checkpointers in one process share the folder's lock, as when a notebook cell runs twice.
        Without waiting, a new one would delete a save in progress as the leftovers of a killed run.
        A read-only checkpointer does not wait for others.
        """
        for other in list(_still_saving):
            if other.folder == self.folder and not self.read_only:
                other.wait()
        self.wait()

    def _check_config(self, step: int, metadata: record.Json) -> None:
        if self._config is None:
            return
        saved = metadata["config"]
        if saved is not None:
            saved = record.fill_defaults(saved, self._config, self._defaults_of)
        differences = record.config_differences(saved, self._config, self._may_change)
        if differences:
            raise ValueError(
                f"the checkpoint of step {step} in {self.folder} has another "
                f"configuration:{record.format_list(differences)}\nResume with the saved values, "
                "or start a new run in another folder. Nothing was written."
            )

    def _find_broken(self) -> None:
        """Warns once about steps whose record is missing; all processes find the same steps."""
        broken = set(folders.broken_steps(self.folder)) - self.damaged
        for step in sorted(broken):
            _warn(
                f"The folder of step {step} in {self.folder} is skipped: its record is missing, so "
                "the checkpoint is incomplete. It is renamed, not removed, when the run saves "
                "again."
            )
        self.damaged |= broken

    def _set_damaged_aside(self) -> None:
        if not self.damaged:
            return
        if jax.process_index() == 0:
            folders.set_aside(self.folder, self.damaged)
        self.damaged.clear()
        all_gather(None)  # no process lists the folder before the steps are renamed

    def _handle_save_failure(self, error: Exception) -> OSError:
        """Discards the writer, which is unreliable after an error, and its partial files."""
        step, self._saving, self.last_record = self._saving, None, {}
        self.has_failed = True
        writer, self._writer = self._writer, None
        try:
            if writer is not None:
                writer.close(has_failed=True)
        except Exception as second:
            _log.debug("closing after a failed save: %s", folders.format_error(second))
        if jax.process_index() == 0 and step is not None:
            folders.remove_unfinished(self.folder, step)
        return folders.make_os_error(
            error, f"the checkpoint of step {step} was not saved", self.folder
        )


# This process's checkpointers that have started a save and not yet waited for it.
_still_saving: set[Checkpointer] = set()
_preemption = PreemptionChecks()


def get_restore_choice(checkpointer: Checkpointer) -> rewinding.ChosenStep | None:
    """Returns the step that the last restore has chosen, if any, until the next save."""
    step = checkpointer._chosen_step
    return None if step is None else rewinding.ChosenStep(step, checkpointer._has_chosen_best)


def continue_from_restored(checkpointer: Checkpointer, choice: rewinding.ChosenStep) -> None:
    """Records that the loop trains this restored state, so that its next save rewinds the run."""
    if checkpointer._chosen_step is not None:
        # A later restore may have read another step, as a frozen reference.
        checkpointer._chosen_step, checkpointer._has_chosen_best = choice
        checkpointer._held_step = min(checkpointer._held_step, choice.step)


def _finish_saves() -> None:
    for checkpointer in list(_still_saving):
        try:
            checkpointer.wait()
        except OSError as error:  # raising it would keep Python from ending the other threads
            _log.error("%s", error)


# Orbax needs pools of threads, which Python shuts down before it calls the functions of `atexit`.
call_before_threads_end(_finish_saves)


def _warn(message: str) -> None:
    _log.error(message)
    warn(message, CheckpointWarning)


def _warn_of_change(message: str) -> None:
    warn_once_per_job(f"restore: {message}.", CheckpointWarning)
