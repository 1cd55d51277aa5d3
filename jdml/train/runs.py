"""A whole run in a folder: it resumes or starts, trains, evaluates, saves, and stops on signals."""

import contextlib
import functools
import math
import os
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, Literal, NamedTuple

import jax
from rich.console import Console

from jdml.runtime.storage import as_path
from jdml.sharding.paths import leaves_with_paths
from jdml.train.between import Between
from jdml.train.loop import fit
from jdml.train.monitor.metrics_log import MetricsLog
from jdml.train.monitor.trackers import Tracker
from jdml.train.not_finite import IfNotFinite
from jdml.train.saving.checkpointer import Checkpointer, ResidualPolicy
from jdml.train.state import TrainState
from jdml.train.step import Step

PyTree = Any
Resume = Literal["auto", "never", "must"]


class RunResult(NamedTuple):
    """What :func:`run` returns.

    Attributes:
      params: All parameters, frozen ones included, without a worker dim.
      model_state: The state that the model updates without gradients, without a worker dim.
      rows: The log of the whole run, one row for each step.
      finished: False if Ctrl-C or SIGTERM has stopped the run; the same call then continues it.
      step: The step to which the parameters belong.
    """

    params: PyTree
    model_state: PyTree
    rows: list[dict[str, Any]]
    finished: bool
    step: int


def run(
    made: Step,
    params: PyTree,
    batches: Any,
    folder: str | os.PathLike[str],
    num_steps: int,
    *,
    key: jax.Array | int = 0,
    model_state: PyTree = (),
    evaluate: Callable[..., dict[str, float]] | None = None,
    eval_every: int = 0,
    save_every: int = 100,
    keep: int = 2,
    best: str | None = None,
    config: Any = None,
    defaults_of: Any = None,
    may_change: Collection[str] = (),
    resume: Resume = "auto",
    residual: ResidualPolicy = "sum",
    if_not_finite: IfNotFinite = "stop",
    trackers: Sequence[Tracker] = (),
    profile: int = 0,
    tokens_per_step: int = 0,
    peak_tokens_per_second: float | None = None,
    name: str = "training",
    console: Console | None = None,
    between: Between | None = None,
    donate: bool = False,
    counted_axes: Sequence[str] = (),
) -> RunResult:
    """Trains until ``num_steps``, from the newest checkpoint in ``folder`` if there is one.

    The folder gets ``checkpoints/`` and ``metrics.jsonl`` (:func:`fit` describes its rows). Every
    process of a job makes the same call.

    Examples:
      >>> import tempfile, jax.numpy as jnp, optax
      >>> from rich.console import Console
      >>> from jdml.aggregate import mean_gradients
      >>> from jdml.sharding import make_mesh
      >>> from jdml.train import make_step, run
      >>> def loss_fn(params, batch, key):
      ...     return jnp.mean((params["w"] - batch) ** 2), {}
      >>> tx = optax.chain(mean_gradients("data"), optax.sgd(0.25))
      >>> made = make_step(loss_fn, tx, make_mesh({"data": -1}))
      >>> params, batches = {"w": jnp.zeros(())}, lambda number: jnp.ones(64)
      >>> with tempfile.TemporaryDirectory() as folder:
      ...     for steps in (1, 3):  # the second call resumes from the checkpoint of the first
      ...         result = run(made, params, batches, folder, steps, console=Console(quiet=True))
      ...         print(result.params["w"])
      0.5
      0.875

    Args:
      made: The result of :func:`make_step`.
      params: The parameters with which the run starts.
      batches: A function from the number of a step, from 0, to its batch; or endless batches with
        ``state()`` and ``restore(state)``, such as :class:`jdml.train.data.Batches`.
      folder: The run's own folder, on a disk or in a bucket.
      num_steps: Steps of the whole run. A larger number continues a finished run.
      key: Typed key or seed for the random numbers of the steps.
      model_state: The model's state at the start, if ``make_step`` got ``model_state``.
      evaluate: Function from all parameters, without a worker dim, to metrics. If the model has a
        state, that is its second argument.
      eval_every: Steps between evaluations; 0 evaluates only at the end.
      save_every: Steps between checkpoints; 0 saves only at the end and on a signal.
      keep: Number of checkpoints to keep.
      best: A metric of ``evaluate``. The parameters for which it was smallest are kept in
        ``best/``, and a finished run returns them.
      config, defaults_of, may_change: The settings that a resumed run must share with its
        checkpoint; see :class:`Checkpointer`.
      resume: ``"never"`` refuses a folder with a checkpoint, ``"must"`` one without.
      residual: See :meth:`Checkpointer.restore`.
      trackers: Further destinations of the metrics.
      profile: Number of calls of the step that JAX's profiler traces into ``profile/``.
      tokens_per_step: See :func:`fit`; by default ``batches.tokens_per_batch``, if it has that.
      donate: Whether to delete the trained arrays of ``params`` once the run has its own, which
        saves their memory.
      if_not_finite, peak_tokens_per_second, name, console, between, counted_axes: See :func:`fit`.

    Raises:
      ValueError: the folder holds another run or does not match ``resume``, or the position of
        ``batches`` cannot be saved.
      OSError: another run uses the folder, or a save failed.
      NotFiniteError: see :func:`fit`.
    """
    (init_state, step), place, data = made, as_path(folder), resumable(batches)
    if best is not None and evaluate is None:
        raise ValueError(f"run: best={best!r} needs evaluate, which computes this metric.")
    console = console or Console(quiet=jax.process_index() != 0, highlight=False)
    open_folder = functools.partial(
        Checkpointer, config=config, defaults_of=defaults_of, may_change=may_change
    )
    check_resume(open_folder(place / "checkpoints", read_only=True), resume)
    with contextlib.ExitStack() as stack:
        checkpointer = stack.enter_context(open_folder(place / "checkpoints", keep=keep))
        checkpointer.claim()
        abstract = init_state.abstract(params, key, model_state)
        is_new = checkpointer.latest_step() is None
        if is_new:
            checkpointer.check_room(abstract)
            state = jax.block_until_ready(init_state(params, key, model_state))
        if donate:
            _delete_trained(params, abstract.params)
        if not is_new:
            state, position, latest = checkpointer.restore(abstract, residual=residual)
            data.restore(position)
            console.print(f"{name}: resumed at step {latest} of {num_steps}", markup=False)
        keeper = None
        if best is not None:
            keeper = _Best(stack.enter_context(open_folder(place / "best", keep=1)), best)

        def measure(state: TrainState) -> dict[str, float]:
            assert evaluate is not None
            trained, own = step.consensus(state)
            metrics = evaluate(step.with_frozen(trained), *([own] if jax.tree.leaves(own) else []))
            if keeper is not None:
                keeper.offer(int(state.step), {"params": trained, "model_state": own}, metrics)
            return metrics

        log = MetricsLog(
            place / "metrics.jsonl", int(state.step), jax.process_index() == 0, trackers
        )
        state, finished = fit(
            step,
            state,
            data,
            num_steps,
            mesh=step.mesh,
            workers=step.workers,
            checkpointer=checkpointer,
            save_every=save_every,
            evaluate=measure if evaluate else None,
            eval_every=eval_every,
            log=stack.enter_context(log),
            tokens_per_step=tokens_per_step or getattr(data, "tokens_per_batch", 0),
            name=name,
            console=console,
            if_not_finite=if_not_finite,
            profile=place / "profile" if profile else None,
            profile_calls=profile,
            between=between,
            peak_tokens_per_second=peak_tokens_per_second,
            counted_axes=counted_axes,
        )
        number = int(state.step)
        model = dict(zip(("params", "model_state"), step.consensus(state), strict=True))
        if finished and keeper is not None and keeper.saved.latest_step() not in (None, number):
            model, _, number = keeper.saved.restore(model)
    return RunResult(
        step.with_frozen(model["params"]), model["model_state"], log.rows, finished, number
    )


def _delete_trained(params: PyTree, trained: PyTree) -> None:
    paths = {path for path, _ in leaves_with_paths(trained)}
    for path, leaf in leaves_with_paths(params):
        if path in paths and isinstance(leaf, jax.Array):
            leaf.delete()


def check_resume(saved: Checkpointer, resume: Resume) -> None:
    """Raises ``ValueError`` if a run's checkpoints do not match ``resume``."""
    latest, where = saved.latest_step(), saved.folder.parent
    if resume not in ("auto", "never", "must"):
        raise ValueError(f"resume must be auto, never or must, got {resume!r}.")
    if latest is not None and resume == "never":
        raise ValueError(
            f"{where} already contains a run (step {latest}), which --resume never does not "
            "continue. Choose another --out."
        )
    if latest is None and resume == "must":
        raise ValueError(f"{where} contains no checkpoint to resume; leave out --resume must.")


def resumable(batches: Any) -> Any:
    """The batches of :func:`run`, as an iterator with ``state`` and ``restore``."""
    if all(hasattr(batches, name) for name in ("__next__", "state", "restore")):
        return batches
    if not callable(batches):
        raise ValueError(
            f"run: batches is a {type(batches).__name__}, whose position cannot be saved. Pass a "
            "function from a step's number to its batch, or an iterator with state() and restore()."
        )
    return _Numbered(batches)


class _Numbered:
    """The batches of a function of their number."""

    def __init__(self, batch_at: Callable[[int], PyTree]) -> None:
        self._batch_at, self._step = batch_at, 0

    def __next__(self) -> PyTree:
        self._step += 1
        return self._batch_at(self._step - 1)

    def state(self) -> dict[str, Any]:
        return {"step": self._step}

    def restore(self, state: Mapping[str, Any]) -> None:
        self._step = state["step"]


class _Best:
    """Keeps the model with the smallest value of a metric."""

    def __init__(self, saved: Checkpointer, metric: str) -> None:
        self.saved, self._metric = saved, metric
        latest = saved.latest_step()
        self._step = -1 if latest is None else latest
        known = {} if latest is None else saved.metadata(latest)["metrics"]
        self._value = known.get(metric, math.inf)

    def offer(self, step: int, model: PyTree, metrics: Mapping[str, float]) -> None:
        if self._metric not in metrics:
            raise ValueError(f"run: best={self._metric!r}, but evaluate returns {sorted(metrics)}.")
        # A resumed run may repeat steps up to the one that is saved.
        if step > self._step and metrics[self._metric] < self._value:
            self._step, self._value = step, metrics[self._metric]
            self.saved.save(step, model, metrics={self._metric: self._value}, wait=True)
