"""Trains as an island: one of several independent runs that merge their weights through a store.

:func:`run` joins the job, and then runs the loop of :mod:`jdml.train` with a hook that exchanges
weight updates between the steps.
"""

import contextlib
import dataclasses
import math
import os
from collections.abc import Mapping
from typing import Any, Unpack

import jax
import numpy as np

from jdml import train
from jdml._typing import PyTree
from jdml.islands.data.division import DividedBatches
from jdml.islands.encoding.vectors import Scratch
from jdml.islands.island import Island
from jdml.islands.protocol.scheduler import StepSettings
from jdml.islands.store import open_store
from jdml.islands.store.encryption import with_key
from jdml.islands.training.hook import IslandHook
from jdml.islands.training.info import JobInfo
from jdml.islands.training.start import Start
from jdml.islands.training.weights import DeviceWeights
from jdml.runtime import storage
from jdml.runtime.cluster import usable_cores
from jdml.runtime.messages import run_on_rank0
from jdml.sharding.paths import leaves_with_paths
from jdml.sharding.platforms import first_device, platform
from jdml.text import Batches, PackedBatches
from jdml.train.privacy.ledger import RunFolders
from jdml.train.privacy.resuming import continue_run
from jdml.train.running import runs
from jdml.train.running.settings import (
    EvalSettings,
    MonitorSettings,
    RunKeywords,
    SaveSettings,
    group_options,
)
from jdml.train.saving.digest import digest_arrays, digest_shard
from jdml.train.saving.folder import absolute
from jdml.train.step.train_step import Step


def run(
    made: Step,
    params: PyTree,
    batches: Any,
    folder: str | os.PathLike[str],
    num_steps: int,
    *,
    island: Island,
    shared: Any = None,
    about: Any = None,
    files: Mapping[str, bytes] | None = None,
    **options: Unpack[RunKeywords],
) -> train.RunResult:
    """Like :func:`jdml.train.run`, as one of the islands that train a model through a store.

    The island's step number, and with it Optax's schedules, follows that of the leading island,
    so it jumps when the island joins late or is slower. The job ends when accepted work has brought
    it to ``num_steps``. The same call creates the job, joins it, and continues it after a stop, or
    with a larger ``num_steps`` after its end. The checkpoints in ``folder`` then supply the
    optimizer's state, and the store the weights and the position of the data; the island can also
    resume without its folder.

    Only the trained parameters are merged: the optimizer's state and ``model_state`` stay local to
    each island, and the store gets a copy of ``model_state`` for :func:`with_state`. Each process
    keeps some f32 copies of its share of the trained parameters, large ones as unnamed files in
    ``folder``; if the others cannot use the store, process 0 has them all.

    With a private step (:class:`jdml.train.Privacy`) the store gets no loss, no digest of a batch
    and no position of the data. ``config``, ``about``, ``files`` and ``tokens_per_step`` are stored
    as they are. An island with a privacy budget needs its ``folder`` to resume, for the spent ε.

    Each record of the log also has ``island_round``; the seconds that training has spent waiting
    (``island_waited``) and copying (``island_copied``); and ``island_requests``,
    ``island_bytes_up`` and ``island_bytes_down``. ``folder/rounds.jsonl`` lists the digest of every
    global model that the island has computed or loaded.

    Args:
      made: The result of ``make_step``, with any mesh and any method between its workers.
      params: The initial weights, the same on all islands.
      batches: This island's data. Islands whose ``Batches`` or ``PackedBatches`` have the same
        data and seed split it. Shuffle other shared data with ``island.seed()``.
      folder: This island's own folder for checkpoints and metrics.
      num_steps: Steps of the job.
      island: The store, the island's name and its settings.
      shared: Settings that all islands must have in common, as JSON; by default ``config``.
      about: JSON that the first island stores for whoever exports the model.
      files: Files, by name, that it stores for the same purpose.
      options: The options of :func:`jdml.train.run`, with the differences below.

    Keyword Args:
      key: Seed of the steps' random numbers; the island's name is mixed in.
      evaluate: Gets the newest global model that the island has adopted. The store gets its
        ``val_loss``, for ``jdml islands status``.
      tokens_per_step: The weight of a step in a round; by default ``batches.tokens_per_batch``, or
        else the number of samples in a batch.
      best, between: Rejected: a job returns its last model, and uses the step hook itself.
      keep_every, restart_data, skip_batches: Rejected: the job decides on steps and positions.

    Returns:
      The run's result. If it is finished, its parameters are the same on all islands.

    Raises:
      ValueError: the store has a job with other weights, settings or key; the name is in use.
      OSError: the store cannot be used, or has failed for ``island.patience`` seconds.
    """
    if options.pop("between", None) is not None:
        raise ValueError(
            "islands.run: leave out between; an island needs that hook for its own use."
        )
    grouped = group_options("islands.run", options)
    grouped |= {"island": island, "info": JobInfo(shared=shared, about=about, files=files)}
    return run_with(made, params, batches, folder, num_steps, **grouped)


def run_with(
    made: Step,
    params: PyTree,
    batches: Any,
    folder: str | os.PathLike[str],
    num_steps: int,
    *,
    island: Island,
    saving: SaveSettings,
    evaluation: EvalSettings,
    monitoring: MonitorSettings,
    info: JobInfo,
    key: jax.Array | int = 0,
    model_state: PyTree = (),
    donate: bool = False,
    begin: runs.StartFn | None = None,
    has_trained: bool = False,
) -> train.RunResult:
    """:func:`run`, with its settings in groups.

    ``has_trained`` means that ``params`` are not the job's initial weights, but come from the run
    in ``folder``.

    The function checks the settings, describes this launch in a ``Start``, joins the job, and
    then runs the ordinary training loop with an ``IslandHook``.
    """
    made, config, evaluate = Step(*made), saving.config, evaluation.function
    _check_lengths(num_steps, island, made.step.steps_per_call)
    if evaluation.best is not None:
        raise ValueError("islands.run: leave out best; a job of islands returns its last model.")
    saving.reject_data_seeking("an island takes its position in the data from the store")
    if saving.keep_every:
        raise ValueError("islands.run: leave out keep_every; an island skips step numbers.")
    saving = dataclasses.replace(saving, restart_data=False)
    shared = _plain(config if info.shared is None else info.shared)
    privacy = made.step.privacy
    budget = None if privacy is None else privacy.budget
    if island.require_privacy:
        if budget is None:
            raise ValueError(
                "islands.run: require_privacy needs noise and a budget; pass "
                "privacy=sampler.privacy(epsilon=...)."
            )
        shared["require_privacy"] = True
    run_on_rank0(lambda: _check_key(island))
    log = dataclasses.replace(monitoring, name=f"island {island.name}").log
    batches = runs.make_resumable(batches)
    weights = DeviceWeights(made, params, model_state, island.rule)
    continue_run("islands.run", RunFolders.of_run(absolute(folder)), privacy)
    # Identify the data: by its `order` if islands can split it, else by a digest of its first
    # batch, and not at all under privacy. `tokens` is the weight of a step in a merge.
    order = None if privacy else order_of(batches)
    if order is not None:
        batch_digest, tokens = "", monitoring.tokens_per_step or batches.tokens_per_batch
    elif privacy is None:
        batch_digest, samples = _first_batch(batches)
        tokens = monitoring.tokens_per_step or getattr(batches, "tokens_per_batch", samples)
    else:
        batch_digest = ""
        tokens = (info.private_weight if budget else 0) or monitoring.tokens_per_step
        tokens = tokens or math.ceil(privacy.expected_batch_size)
    folder_path = storage.as_path(folder)
    scratch = Scratch(None if storage.scheme_of(folder_path) else folder_path)
    hook = IslandHook(weights, batches, made.step, num_steps, log)
    mesh = weights.mesh
    axes = " × ".join(f"{axis}={size}" for axis, size in mesh.shape.items())
    launch_info: dict[str, Any] = {"devices": f"{first_device(mesh).device_kind} as {axes}"}
    launch_info |= {"privacy": budget.join()} if budget else {}
    launch_info |= {"corpus": order.corpus, "order": order.name} if order else {}
    cores = usable_cores() if platform(mesh) == "cpu" else None
    start = Start(
        spec={
            "leaves": weights.leaves,
            "frozen": weights.frozen,
            "model_state": [path for path, _ in leaves_with_paths(model_state)],
            "shared": shared,
            "about": info.about,
        },
        files=info.files or {},
        layout=weights.transfer.layout,
        scratch=scratch,
        num_steps=num_steps,
        steps=StepSettings(tokens, made.step.steps_per_call, island.weight or 1.0, cores=cores),
        about_me=launch_info,
        stream=batch_digest,
        has_trained=has_trained,
    )
    if order is not None and info.pooled is not None:
        start.spec["pooled"] = {**info.pooled, "corpus": order.corpus, "tokens": tokens}

    island_key = (
        island.seed(key) if isinstance(key, int) else jax.random.fold_in(key, island.seed())
    )
    # The hook's processes agree on their next action after every step, also a local one.
    with contextlib.closing(hook), made.step.placer.allow_waiting():
        job_id = hook.join(island, start, weights.trained(params), folder_path)
        # A checkpoint names its job and island, so that no other one resumes from it.
        owner = {"island": {"job": job_id, "name": island.name}}
        if order is not None:
            data_rank = run_on_rank0(lambda: hook.runner.claim_data_rank(order.name))
            batches = hook.divided = DividedBatches(batches, data_rank, island.weight is not None)
        result = runs.run_with_settings(
            made,
            params,
            batches,
            folder,
            num_steps,
            saving=dataclasses.replace(saving, config=_plain(config) | owner),
            evaluation=dataclasses.replace(
                evaluation, function=evaluate and hook.on_global_model(evaluate)
            ),
            monitoring=monitoring,
            key=island_key,
            model_state=model_state,
            between=hook,
            donate=donate,
            begin=begin,
            is_island=True,
        )
        if hook.error is not None:
            raise hook.error
        # A spent budget ends only this island's part of the job.
        is_spent = budget is not None and budget.steps_left < made.step.steps_per_call
        if result.finished and not (is_spent and result.step < num_steps):
            run_on_rank0(lambda: hook.runner.finish())
    return result


def order_of(batches: Any) -> Any:
    """The order of data that islands can split among them; None for other batches."""
    # A subclass may change the batches in a way that reading by positions would leave out.
    return batches.order() if type(batches) in (Batches, PackedBatches) else None


def _check_lengths(num_steps: int, island: Island, per_call: int) -> None:
    every = 0 if island.every == "auto" else island.every
    counts = {"num_steps": num_steps, "every": every, "delay": island.delay or 0}
    for name, count in counts.items():
        if count % per_call or (name == "num_steps" and count < 1):
            raise ValueError(
                f"islands.run: {name} is {count}; expected a positive multiple of "
                f"steps_per_call={per_call}."
            )


def _check_key(island: Island) -> None:
    """Rejects a missing or wrong key before anything is compiled."""
    with contextlib.suppress(OSError):  # joining waits for the store, and checks the key again
        with_key(open_store(island.store), island.key)


def _plain(config: Any) -> dict[str, Any]:
    """Converts a configuration of any type to a new dict."""
    if dataclasses.is_dataclass(config) and not isinstance(config, type):
        return dataclasses.asdict(config)
    if config is None or isinstance(config, Mapping):
        return dict(config or {})
    return {"config": config}


def _first_batch(batches: Any) -> tuple[str, int]:
    """A digest of the next batch, and its number of samples; the position stays."""
    position = batches.state()
    leaves = jax.tree.leaves(next(batches))
    batches.restore(position)
    total = sum(
        digest_arrays([x])[0] if isinstance(x, jax.Array) else digest_shard(np.asarray(x), ())
        for x in leaves
    )
    return f"{total % 2**64:016x}", len(leaves[0])
