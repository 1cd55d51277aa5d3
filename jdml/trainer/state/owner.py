"""The one training state of a ``Trainer``: ``step`` and ``fit`` advance it, and all else reads it.

It is replaced by ``restore``, ``load``, and a ``fit`` in another run's folder (:mod:`.fitting`).
"""

import contextlib
import warnings
from collections.abc import Callable, Iterator
from pathlib import Path

import jax
import jax.numpy as jnp

from jdml._checks import abridged
from jdml._typing import PyTree
from jdml.runtime.garbage import collecting_rarely
from jdml.sharding.paths import leaves_with_paths
from jdml.train import Checkpointer
from jdml.train.privacy.guarantee import Guarantee, of_first_weights
from jdml.train.running import recovery
from jdml.train.running.live_state import LiveState
from jdml.train.saving.digest import digest_inputs
from jdml.train.saving.reading import newest_record
from jdml.train.saving.residuals import ResidualPolicy
from jdml.train.step.loss.gradients import Metrics
from jdml.trainer.build.candidate import Candidate
from jdml.trainer.build.compiling import compiling_beside
from jdml.trainer.choose.pipeline import check_borders
from jdml.trainer.choose.setup import Setup
from jdml.trainer.fit.private_runs import check_not_private
from jdml.trainer.state import lineage
from jdml.trainer.state.held import Training, Untrained, map_unfrozen
from jdml.trainer.state.lineage import Lineage, checkpoints_of
from jdml.trainer.task.loss import Weights
from jdml.trainer.weights.loading import frozen
from jdml.trainer.weights.loading.loader import Loader, LoadOptions


class TrainerState:
    """Owns the arrays of a ``Trainer``.

    Args:
      first: The first weights.
      key: The key of a new training state.
      say: Shows a line.

    Attributes:
      held: The state. It is exchanged by one assignment, once its successor is whole.
      running: The checkpoints of the ``fit`` that is going on, if one is.
    """

    def __init__(self, first: Untrained, key: jax.Array | int, say: Callable[[str], None]) -> None:
        self.held: Untrained | Training = first
        self.running: Checkpointer | None = None
        self.key, self.say = key, say
        self._of_new_runs = first.setup
        self._shown: Weights | None = None

    @property
    def setup(self) -> Setup:
        """The setup of the present state."""
        return self.held.setup

    @property
    def is_void(self) -> bool:
        """Whether the present weights have lost the guarantee of a private run."""
        return self.held.guarantee.is_void(self.held.number)

    def setup_for(self, folder: Path) -> Setup:
        """The setup with which the run in a folder begins or goes on.

        Raises:
          ValueError: only one of the run and the Trainer has a moving average, or their adapters
            or the borders of their own pipelines differ.
        """
        record, task = newest_record(checkpoints_of(folder)), self.setup.task
        had_average = any(x.startswith("model_state/average") for x in record.get("leaves", ()))
        has_average = any(x.startswith("average") for x, _ in leaves_with_paths(task.model_state))
        # A step without any model state just leaves the saved one out.
        if record and had_average != has_average and jax.tree.leaves(task.model_state):
            raise ValueError(
                f"Trainer: the run in {folder} has begun {'with' if had_average else 'without'} "
                "ema=, and can only go on so. To change that, restore it as it began, and give its "
                "model to a new Trainer with another folder."
            )
        for path, saved in record.get("adapters", {}).items():
            if (given := self.setup.loss.form.adapters.get(path, saved)) != saved:
                raise ValueError(
                    f"Trainer: the run in {folder} has adapters with {saved}, but the model's "
                    f"have {given}. Give add_lora the run's values, or use another folder."
                )
        check_borders(task, record.get("stage_layers", ()), f"the run in {folder}")
        return self._of_new_runs.for_run(record)

    @property
    def chosen(self) -> Candidate:
        """The step that is run."""
        return self.setup.chosen(self.held.arrays)

    def chosen_for_training(self, setup: Setup) -> Candidate:
        """A setup's step, with the memory counted that the user's own copy of the model keeps."""
        if isinstance(self.held, Untrained):
            self.held.place_given()
        chosen = setup.chosen(self.held.arrays)
        setup.check_hosts()
        return chosen

    def compiling_meanwhile(self, setup: Setup) -> contextlib.AbstractContextManager[None]:
        """If the block has to create the first weights, a second thread compiles the step."""
        chosen = self.chosen_for_training(setup)
        # Processes with GPUs tune their kernels together, so they must compile in the same order.
        if isinstance(self.held, Training) or self.held.is_placed or jax.process_count() > 1:
            return contextlib.nullcontext()
        return compiling_beside(chosen, self.say)

    def weights(self, setup: Setup | None = None) -> Weights:
        """The present weights, in the form of a setup if given; the next step may delete them."""
        params, model_state = self._shown or self.held.weights()
        if setup is None or setup is self.setup:
            return params, model_state
        return params, setup.loss.initial_state(params, self.setup.loss.state_of_model(model_state))

    @contextlib.contextmanager
    def showing(self, weights: Weights) -> Iterator[None]:
        """Readers get what a run evaluates: its workers' mean, or its islands' model."""
        self._shown = weights
        try:
            yield
        finally:
            self._shown = None

    def lasting_weights(self, setup: Setup | None = None) -> Weights:
        """The present weights, with copies of those that the next step would delete."""
        return map_unfrozen(jnp.copy, self.weights(setup), (setup or self.setup).task)

    def step(self, batch: PyTree) -> Metrics:
        """Takes one step."""
        self.refuse_during_fit("step")
        if isinstance(self.held, Untrained) and self.setup.program.reader.is_like_example(batch):
            with self.compiling_meanwhile(self.setup):
                self._training()
        training = self._training()
        if training.number == training.lineage.best_step:
            self.say(
                f"training goes on from the best weights, of step {training.number}, with a new "
                "state of the optimizer; restore() gives the run's last state instead"
            )
        if training.number == training.guarantee.last_step:
            warnings.warn(
                "step: this is the state of a private run, but this Trainer has no privacy=, so "
                "the step voids the guarantee. To keep it, restore the run with its privacy=.",
                stacklevel=3,
            )
        return training.take_step(batch)

    def save(self, folder: Path) -> None:
        """Saves the state where ``fit`` would."""
        training = self._training()
        training.check()
        if self.running is not None and self.running.folder == checkpoints_of(folder):
            lineage.save(self.running, training.live(), training.lineage, self.say)
            return
        if self.setup.options.privacy is None:
            check_not_private("save", folder)
        with lineage.open_for_saving(folder, training.number, training.lineage, self.say) as opened:
            opened.about_model = training.about_model
            lineage.save(opened, training.live(), training.lineage, self.say)
            self.save_frozen(opened)

    def save_frozen(self, checkpointer: Checkpointer) -> None:
        """Gives a run the frozen weights that were loaded, unless it has them."""
        if loaded := self.held.loaded_frozen:
            live = self._training().live()
            params = live.step.with_frozen(live.step.abstract_state.params)
            frozen.save(checkpointer.folder.parent, params, loaded)

    def load(self, options: LoadOptions) -> None:
        """Replaces the state with the weights of a source, at step 0."""
        self.refuse_during_fit("load")
        held, setup = self.held, self._of_new_runs
        loss, task = setup.loss, setup.task
        shapes = task.params, jax.eval_shape(loss.state_of_model, task.model_state)
        loader = Loader(options, loss.form, shapes, setup.plain.mesh, setup.plain.specs)
        check_borders(task, loader.source.stage_layers, loader.source.where)

        def present(numbers: list[int]) -> list[jax.Array]:
            kept = held.leaves(numbers)
            held.leave_devices()
            return kept

        params, state = loader.read(present)
        trained = {f"params/{path}" for path, _ in leaves_with_paths(task.trained)}
        digests = digest_inputs(frozen.select(params, loader.loaded_params - trained))
        weights = params, loss.initial_state(params, state)
        keeps_some = len(loader.loaded_params) < len(jax.tree.leaves(task.params))
        guarantee = of_first_weights(loader.source.is_void or (self.is_void and keeps_some))
        self.held = Untrained(weights, setup, {**held.loaded_frozen, **digests}, guarantee)
        for line in loader.lines():
            self.say(line)
        if isinstance(held, Training):
            held.release_frozen()
            self.say(
                f"training starts again at step 0, not {held.number}, with a new optimizer state"
            )

    def restore(self, folder: Path, missing_ok: bool) -> None:
        """Replaces the state with the newest checkpoint of a run."""
        self.refuse_during_fit("restore")
        with Checkpointer(checkpoints_of(folder), read_only=True) as checkpointer:
            if checkpointer.latest_step() is None:
                if missing_ok:
                    return
                raise FileNotFoundError(
                    f"Trainer: {folder} holds no checkpoint to go on from. restore() takes a run's "
                    "folder; for the weights of its best/ or of an export, use load()."
                )
            self.held, notes = self.read(self.setup_for(folder), checkpointer, self.key)
        for note in notes:
            self.say(note)

    def refuse_during_fit(self, method: str) -> None:
        """Raises ``RuntimeError`` if a hook or a loader of ``fit`` has called the method."""
        if self.running is not None:
            raise RuntimeError(
                f"{method}: fit is running, and only it may change the state. Its hooks and "
                "batches can use model, evaluate, predict, export and save."
            )

    def _training(self) -> Training:
        if isinstance(self.held, Untrained):
            if self.held.number:
                raise ValueError(
                    "Trainer: fit(donate=True) has freed the optimizer's state. Call restore() "
                    "with the run's folder before step() or save()."
                )
            self.chosen_for_training(self.setup)  # refuses a step that does not fit
            self.held = self.new(self.setup, self.weights(), self.key, Lineage())
        return self.held

    @collecting_rarely()
    def new(self, setup: Setup, weights: Weights, key: jax.Array | int, past: Lineage) -> Training:
        """A state at step 0 with copies of these weights, and a new state of the optimizer."""
        init_state, step = setup.chosen(self.held.arrays).made
        params, model_state = weights
        if isinstance(self.held, Training):
            self.held.leave_devices()
        state = jax.block_until_ready(init_state(params, key, model_state))
        live, guarantee = LiveState(step, state, {"step": 0}), of_first_weights(self.is_void)
        return Training(live, past, setup, self.held.loaded_frozen, guarantee)

    @collecting_rarely()
    def read(
        self,
        setup: Setup,
        checkpointer: Checkpointer,
        key: jax.Array | int,
        residual: ResidualPolicy = "sum",
        compares_initial: bool = False,
    ) -> tuple[Training, list[str]]:
        """The state of the newest intact checkpoint, and notes on what the script has changed."""
        chosen = self.chosen_for_training(setup)
        abstract, (init_state, step) = chosen.abstract, chosen.made
        params = model_state = None
        is_untrained, loaded = isinstance(self.held, Untrained), self.held.loaded_frozen
        compares_initial &= is_untrained
        # Checkpoints leave out the frozen weights, so the step gets the present ones, apart from
        # those that the run has loaded.
        of_run = frozen.find(checkpointer.folder.parent, newest_record(checkpointer.folder))
        digests = of_run.record["digests"] if of_run else {}
        other = [path for path, digest in digests.items() if loaded.get(path) != digest]
        lacks_frozen = is_untrained or setup is not self.setup or other
        if compares_initial or (step.frozen_shapes and lacks_frozen):
            params, model_state = self.weights(setup)
            if of_run and other:
                params = frozen.restored(of_run, params)
            abstract = init_state.abstract(params, key, model_state)
        if not compares_initial:
            params = model_state = None
        checkpointer.track(step, params, key, model_state)
        del params, model_state
        self.held.leave_devices()
        state, position, notes = recovery.resume(checkpointer, abstract, step, residual)
        live = LiveState(step, state, position or {"step": int(state.step)})
        past = Lineage(damaged={checkpointer.folder: checkpointer.damaged})
        record = checkpointer.metadata(max(set(checkpointer.steps()) - checkpointer.damaged))
        past.add(record)
        if overruled := [path.removeprefix("params/") for path in other if path in loaded]:
            notes.append(
                f"the run's frozen weights overrule the loaded ones in {abridged(overruled, 3)}"
            )
        training = Training(live, past, setup, {**loaded, **digests}, Guarantee.of_record(record))
        return training, notes
