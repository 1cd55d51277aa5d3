"""Saves and restores checkpoints asynchronously and atomically, and verifies their contents.

Orbax writes the arrays in the background, and a step becomes visible only when it is complete. This
module adds:

- a checksum (digest) of every array, which is verified when the array is read, with a fallback to
  the newest checkpoint that passes;
- a JSON metadata record, with which a checkpoint of another model or configuration is rejected
  before any array is read;
- errors that name the original cause and the path;
- a check that the folder holds nothing but checkpoints of this library.

``contents.py`` collects what a save stores, ``background.py`` follows it to its end, and
``retention.py`` removes old steps. ``reading.py`` reads one step, and ``damage.py`` finds an intact
one. ``rewinding.py`` and ``repeated.py`` handle a save that does not follow the newest step.
"""

import copy
import errno
import os
import shutil
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, Literal, NamedTuple, Self, get_args

import jax
import numpy as np
from flax import nnx
from jax.sharding import Mesh

from jdml import __version__
from jdml._checks import check_choice, check_int, quoted
from jdml._typing import PyTree
from jdml.runtime.hosts import join_launched_job
from jdml.runtime.messages import all_gather, run_on_rank0
from jdml.runtime.preemption import PreemptionChecks
from jdml.runtime.storage import scheme_of
from jdml.runtime.warn import warn_once_per_job
from jdml.runtime.warning_categories import CheckpointWarning as CheckpointWarning
from jdml.runtime.watchdog import set_status
from jdml.runtime.wording import format_bytes
from jdml.sharding.mesh import Sizes
from jdml.sharding.multihost.example_order import known_orders
from jdml.sharding.paths import replace_leaves
from jdml.train.privacy import resuming as private_runs
from jdml.train.saving import (
    arguments,
    contents,
    damage,
    finite,
    leaves,
    reading,
    record,
    repeated,
    residuals,
    retention,
    rewinding,
)
from jdml.train.saving import file_lock as claims
from jdml.train.saving import folder as folders
from jdml.train.saving.ancestry import Ancestry
from jdml.train.saving.background import BackgroundSaves
from jdml.train.saving.changes import ScriptChanges
from jdml.train.saving.conversion import CheckpointMismatch
from jdml.train.saving.inputs import (
    CheckpointedStep,
    ScriptInputs,
    describe_kept_hyperparameters,
    get_train_step,
)
from jdml.train.saving.residuals import ResidualPolicy as ResidualPolicy
from jdml.train.saving.target import RestoreTarget, with_shardings, with_shared_variables
from jdml.train.saving.worker_states import (
    WorkerState,
    describe_step,
    find_worker_state,
    follow_worker_state,
)
from jdml.train.step.last_round import add_finished_results

_preemption = PreemptionChecks()


class Restored(NamedTuple):
    """The contents of a checkpoint that was read.

    Attributes:
      state: The pytree of arrays, with the requested shardings.
      data: The JSON value that this process has saved (its position in the data), or ``None``.
      step: The step at which the checkpoint was saved.
    """

    state: PyTree
    data: Any
    step: int


class Checkpointer:
    """Checkpoints of one run in one folder.

    Every process of a job creates a ``Checkpointer`` and makes the same calls on it. The folder
    must be visible to all of them.

    Only the run's own checkpoints are removed: those of the folder if this object has restored or
    saved the newest one, and otherwise only those that it saves from then on. The folder remembers
    ``keep``, ``keep_every``, ``keep_best``, ``best_metric`` and ``best_mode`` for later scripts.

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
      keep: Number of latest checkpoints to keep; 3 in a new folder. An older one is removed after
        a newer one is complete, unless other files were put into its folder, or it is the last
        one before an array got a NaN or an infinity.
      keep_every: Checkpoints whose step is a multiple of this number are kept too, even after the
        number changes; 0 keeps no further ones.
      best_metric: Name of a metric by which the best checkpoints are kept as well. If it is given,
        each ``save`` needs it.
      best_mode: Whether the smallest (``"min"``) or largest (``"max"``) value of the metric is
        best. It is needed unless the metric is a loss, or the folder has stored its mode.
      keep_best: Number of best checkpoints to keep; 1 in a new folder.
      read_only: If True, the folder is neither created nor tested for writing, and ``save`` raises.

    Attributes:
      restored_record: The record of the checkpoint that ``restore`` has read last, or ``{}``.
      ancestry: The checkpoints that the run has restored or saved.
      rewinding: The checkpoint from which the loop continues, if that may not be the newest.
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
        keep: int | None = None,
        best_metric: str | None = None,
        best_mode: str | None = None,
        keep_best: int | None = None,
        read_only: bool = False,
        defaults_of: Any = None,
        may_change: Collection[str] = (),
        keep_every: int | None = None,
    ) -> None:
        self._retention = retention.Retention(keep, keep_best, keep_every, best_metric, best_mode)
        self.folder = folders.absolute(folder)
        self.read_only = read_only
        self._config = record.config_to_json(config)
        config_defaults = None if isinstance(config, Mapping) else config
        self._defaults_of = config_defaults if defaults_of is None else defaults_of
        self._may_change = may_change
        self._required_metric = best_metric
        self._saves = BackgroundSaves(self.folder)
        self.restored_record: record.Json = {}
        # The record that `restore` has read as the newest, unless the run has been rewound since.
        self._resumed_record: record.Json = {}
        self._restored_arrays = repeated.RestoredArrays()
        self.ancestry = Ancestry()
        self.rewinding = rewinding.RewindState()
        self._claimed = False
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
        settings = self._retention.to_record(newest)
        self._keep: int = settings["keep"]
        self.keep_every: int = settings["keep_every"]
        self.rewound_to: int | str | None = newest.get("rewound_to")
        if not read_only:
            join_launched_job()
            folders.probe(self.folder)

    @property
    def last_record(self) -> record.Json:
        """The record of this object's last save, unless it has failed; or ``{}``.

        Its ``digests`` are computed in the background, and may be empty until :meth:`wait`.
        """
        return self._saves.last_record

    @property
    def has_failed(self) -> bool:
        """Whether this process has seen its last save fail."""
        return self._saves.has_failed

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
        step: CheckpointedStep,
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
        if not self.read_only:
            private_runs.on_track(self.folder, step)
        is_tracked = self._inputs is not None and self._inputs.covers(step)
        if not is_tracked or jax.tree.leaves((params, key, model_state)):
            self._inputs = ScriptInputs(step, params, key, model_state, digests)

    def find_changed_inputs(self, metadata: record.Json) -> list[str]:
        """Names the tracked inputs, such as the random key, that differ from a record's."""
        return [] if self._inputs is None else self._inputs.find_changed(metadata)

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
        array share its writing.

        Args:
          step: An integer, or a counter such as ``state.step`` or ``optimizer.step``. It must be
            greater than that of every saved checkpoint. The newest step may be repeated if this
            object has saved or restored it, with the same state and any ``data`` and ``metrics``.
            After ``restore(state, step=N)``, any step from N on is allowed, and those after N
            are first moved to a subfolder such as ``abandoned-1``; see :meth:`rewind`.
          state: Any pytree of arrays, random keys and numbers, on devices or on the host. It may
            hold NNX objects, as ``(model, optimizer)`` does. Host values get JAX's dtypes, so 32
            bits by default; a scalar that this would round comes back as ``np.float64``. Functions
            and the other static leaves of Equinox modules are not saved; :meth:`restore` takes them
            from its argument.
          data: A small value that JSON can represent, such as ``state()`` of the training data.
            :meth:`restore` returns to each process its own. If the number of processes has changed,
            using a part that differed between them raises ``ValueError``.
          metrics: Numbers to store with the checkpoint, taken from process 0. They must include
            ``best_metric`` if set.
          wait: Whether to return only when the checkpoint is on disk.
          per_process_data: Whether :meth:`restore` returns the list of every process's ``data``
            instead, in the order of ``jax.process_index()``.

        Raises:
          ValueError: the step is not greater than the saved ones, a leaf is not numeric or differs
            between processes, a metric is not a number, or JSON cannot represent ``data``.
          OSError: this save or the previous one failed. The error has the path and says what to do.
        """
        self._check_writable()
        step = arguments.to_step_number("save", step)
        check_int("save", "step", step, 0)
        set_status(f"saving step {step}", rare=True)
        self._wait_for_folder()
        given = contents.collect(step, state, data, metrics, per_process_data)
        self._rewind_if_needed(step, given)
        if saved := self._find_own_record(step):
            self._save_again(saved, given)
            return
        self._check_has_best_metric(given)
        self.claim()
        if not self._saves.is_open:
            damage.clean_up(self.folder, self.damaged)
        damage.set_aside(self.folder, self.damaged)
        newest = self.latest_step()
        if newest is not None and step <= newest:
            raise ValueError(
                f"cannot save step {step} in {self.folder}: steps must increase, and the newest "
                f"checkpoint there is step {newest}. Resume from it, or use another folder."
            )
        metadata = private_runs.before_save(self.folder, state, self.restored_record)
        workers = (
            describe_step(self._inputs.step) if self._inputs else self._find_worker_state(state)
        )
        metadata |= self._describe_state(step, state, workers) | given.entries
        previous = self._read_previous_record(newest)
        is_own = previous.get("step") == newest and self.ancestry.includes(previous)
        metadata |= self._retention.to_record(previous)
        metadata["first_step"] = retention.find_first_step(self.folder, step, previous, is_own)
        arrays = add_finished_results(workers, given.arrays)
        self._saves.start(arrays, metadata, previous if is_own else {})
        self.ancestry.add(metadata)
        self.rewinding.held_step = step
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
        self._retention = self._retention.inherit(retention.read_newest(self.folder))
        damage.set_aside(self.folder, self.damaged)
        rewinding.set_later_steps_aside(self.folder, step)
        self.ancestry.add(reading.newest_record(self.folder))
        if self.last_record.get("step", -1) > step:
            self._saves.last_record = {}
        if self._resumed_record.get("step", -1) > step:
            self._resumed_record = {}
        self.rewound_to = self.rewinding.finish_rewind(step)

    def until_preemption[T](self, batches: Iterable[T]) -> Iterator[T]:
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
        self.rewinding.notice_step(number)
        return _preemption.is_reached(self, number)

    def check(self) -> None:
        """Raises the error of a save that failed in the background; call it after every step.

        It does not wait for a running save.

        Raises:
          OSError: the last save failed. The error has the path and says what to do.
        """
        self._saves.check()

    def wait(self) -> None:
        """Waits until the last save is on disk.

        Raises:
          OSError: the save failed. The error has the path and says what to do.
          ValueError: the processes hold different values of a replicated array.
        """
        self._saves.wait()

    def close(self) -> None:
        """Waits for the last save, ends the background threads, and releases the folder's lock.

        After :meth:`reached_preemption`, it also restores the handler of SIGTERM.
        """
        try:
            self._saves.close()
        finally:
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
        otherwise keeps one that a hook has set. A custom loop's checkpoints do not record the
        script's values, so the saved values are used and reported.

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
            damage.add_broken_steps(self.folder, self.damaged)
        steps = reading.agreed_steps(self.folder, limit=1)
        workers = self._find_worker_state(target.given)
        if missing_ok and not steps:
            state = target.initial_state()
            private_runs.after_restore(self.folder, self.read_only, {}, target.given, state)
            return Restored(state, None, 0)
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
        inputs = None
        if (train_step := get_train_step(abstract_state)) is not None:
            self.track(train_step)
            inputs, workers = self._inputs, describe_step(train_step)
        say = say or _warn_of_change
        create_leaves = inputs.create_leaves if inputs else target.initial_leaves
        stacked = frozenset(per_worker)

        def read(number: int) -> tuple[PyTree, record.Json]:
            saved = wanted = reading.read_agreed_record(self.folder, number)
            self._check_config(number, saved)
            if only is not None:
                wanted = saved | {"leaves": reading.filter_leaves(saved["leaves"], only)}
            tree = (
                leaves.to_abstract(wanted["leaves"]) if abstract_state is None else abstract_state
            )
            name = f"checkpoint of step {number} in {self.folder}"
            try:
                changes = ScriptChanges(name, wanted, tree, workers, inputs, residual, stacked)
            except CheckpointMismatch as reason:
                raise ValueError(f"the {name} {reason}") from None
            plan = changes.conversion
            arrays = reading.read_saved_arrays(self.folder, number, wanted, plan.leaves_to_read())
            converted = changes.apply(plan.convert(arrays), create_leaves, say)
            return replace_leaves(tree, converted), saved

        state, metadata = reading.retry_if_removed(
            lambda: damage.read_first_intact(self.folder, read, chosen, self.damaged)
        )
        number = metadata["step"]
        state = replace_leaves(shapes, leaves.by_path(state)) if static else state
        self.restored_with[number], self.restored_record = residual, metadata
        finite.report_non_finite(self.folder, metadata)
        if only is None:
            self.ancestry.add(metadata)
        if abstract_state is not None:
            self.rewinding.notice_restore(step, chosen, number, newest=steps[-1])
            self._restored_arrays.add(number, state)
            if chosen is None:
                self._resumed_record = metadata
        if abstract_state is not None and train_step is None:
            for message in describe_kept_hyperparameters(state, target.initial_leaves):
                say(message)
        if workers and train_step is None:
            follow_worker_state(jax.tree.leaves(target.given), jax.tree.leaves(state))
        if train_step is None:
            state = contents.with_exact_scalars(state, metadata)
        state = with_shared_variables(state, shapes)
        known_orders.add_state(state)
        private_runs.after_restore(self.folder, self.read_only, metadata, target.given, state)
        return Restored(state, contents.get_own_data(metadata), number)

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

    def _check_has_best_metric(self, given: contents.Contents) -> None:
        metrics = given.entries["metrics"]
        if self._required_metric is not None and self._required_metric not in metrics:
            raise ValueError(
                f"save() needs metrics with {self._required_metric!r}, which selects the best "
                f"checkpoints; got {sorted(metrics)}."
            )

    def _describe_state(self, step: int, state: PyTree, workers: WorkerState | None) -> record.Json:
        """Returns the entries of a new record on the state's structure and on the script."""
        metadata = {
            "format": record.FORMAT,
            "step": step,
            "config": self._config,
            "digests": {},
            "upper_digests": {},
            "residuals": sorted(residuals.residual_paths(state)),
            "jax": jax.__version__,
            "jdml": __version__,
        }
        if self.rewound_to is not None:
            metadata["rewound_to"] = self.rewound_to
        if workers and self._inputs:
            metadata |= {"inputs": self._inputs.as_json(), "methods": workers.describe_methods()}
        elif workers:
            metadata |= workers.as_json()
        return metadata | copy.deepcopy(self.about_model)  # the record is written in the background

    def _read_previous_record(self, newest: int | None) -> record.Json:
        """Returns the record of the folder's step ``newest``, or ``{}`` if there is none."""
        # Another run may have saved to the folder at any time at which this one had no lock.
        if self._saves.is_open and self.last_record.get("step") == newest:
            return self.last_record
        return retention.read_newest(self.folder)

    def _rewind_if_needed(self, step: int, given: contents.Contents) -> None:
        """Abandons the later checkpoints if the loop continues from an earlier one."""
        if self.rewinding.choice is None or step < (chosen := self.rewinding.choice.step):
            return
        own = self._find_own_record(step)
        if own and (step == chosen or not self._restored_arrays.find_changed(own, given)):
            return  # The loop only repeats the newest save.
        self._check_has_best_metric(given)
        newest = max(reading.agreed_steps(self.folder, limit=1), default=-1)
        if step > newest and self.rewinding.held_step > chosen:
            # The loop has had the newest state too, and may have only evaluated the other.
            self.rewinding.explain_kept_steps(chosen)
        elif newest > chosen or not (self.last_record or self._resumed_record):
            self.rewind(chosen)
        self.rewinding.choice = None

    def _find_own_record(self, step: int) -> record.Json | None:
        """Returns the record of ``step`` if it is the newest, and this object saved or read it."""
        own = self.last_record or self._resumed_record or self.restored_record
        if own.get("step") != step or step in self.damaged:
            return None
        if step != max(set(reading.agreed_steps(self.folder)) - self.damaged, default=None):
            return None
        saved: record.Json = run_on_rank0(lambda: reading.read_record(self.folder, step))
        return saved if saved["digests"] == own["digests"] else None

    def _save_again(self, saved: record.Json, given: contents.Contents) -> None:
        """Stores any new data and metrics of the newest step, whose record is ``saved``."""
        if changed := self._restored_arrays.find_changed(saved, given):
            raise ValueError(
                f"save: step {saved['step']} in {self.folder} already has a checkpoint, with other "
                f"values of {quoted(changed)}. Pass a greater step to save them."
            )
        amended = repeated.amend_record(saved, given.entries)
        if all_gather(amended is not None, "saving a step again")[0]:
            self.claim()
            self._saves.close()  # It has cached the metrics.
            run_on_rank0(lambda: repeated.replace_record(self.folder, amended or saved))

    def _find_worker_state(self, tree: PyTree) -> WorkerState | None:
        found = find_worker_state(tree, self._worker_state)
        self._worker_state = found or self._worker_state
        return found

    def _wait_for_folder(self) -> None:
        """Waits for the last save and, unless this object only reads, for other checkpointers'."""
        if not self.read_only:
            self._saves.wait_for_others()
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


def _warn_of_change(message: str) -> None:
    warn_once_per_job(f"restore: {message}.", CheckpointWarning)
