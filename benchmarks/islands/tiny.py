"""One process of an island that trains a small model of bytes, and starts within seconds.

Besides the model there is a ledger: each step of island k adds ``ENTRY`` to the first element in
row k of one weight. It travels like all others, so the last global model tells how often the steps
were counted. A row is a block of the codecs, which keep a block's largest element exactly.
"""

import contextlib
import dataclasses
import json
import os
import random
import time
from pathlib import Path
from typing import Any, Literal

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.experimental import multihost_utils
from jax.sharding import PartitionSpec as P

from jdml import islands
from jdml.aggregate import mean_gradients
from jdml.islands.job import Job
from jdml.islands.job.outer import digest_of
from jdml.islands.job.records import Record
from jdml.islands.protocol import policy
from jdml.islands.training import start
from jdml.runtime.hosts import initialize
from jdml.sharding import global_batch, make_mesh
from jdml.train import STOPPED, make_step

MESHES = {
    "one": {"data": 1},
    "pair": {"data": 2},
    "tensor": {"data": 1, "model": 2},
    "wide": {"data": 2},
    "five": {"data": 1},
    "six": {"data": 1},
}
PROCESSES = {name: 2 if name == "pair" else 1 for name in MESHES}
RULES = {
    "auto": islands.auto(),
    "int8": islands.dense("int8"),
    "diloco": islands.dense("int4", 0.7, 0.5),
    "sparse": islands.sparse(),
}
CONTEXT, WIDTH, HIDDEN, BYTES = 4, 16, 128, 128
ENTRY = 2.0**-10
PART_BYTES = 1024  # so that even this model has fragments
TRAP = "trap"
"""A file beside the islands' folders; see :func:`stop_at_traps`."""


@dataclasses.dataclass(frozen=True)
class Task:
    """What all islands of a job have in common; ``settings`` are those of ``Island``."""

    text: Path
    rule: str
    steps: int
    every: int | Literal["auto"]
    batch: int
    step_seconds: float
    settings: dict[str, Any]


def train(task: Task, name: str, store: str, folder: Path) -> int:
    """Trains until the job ends or a signal comes; returns the exit status."""
    jax.config.update("jax_platforms", "cpu")
    jax.config.update("jax_num_cpu_devices", 2 if name in ("tensor", "wide") else 1)
    jax.config.update("jax_persistent_cache_min_compile_time_secs", 0.0)
    initialize()
    start.usual_part_bytes = lambda *_: PART_BYTES
    policy._next_parts = random_fragment
    stop_at_traps(folder)
    mesh, steps = make_mesh(MESHES[name]), task.steps
    island = islands.Island(store, name, task.every, rule=RULES[task.rule], **task.settings)
    params, own = parameters(), list(MESHES).index(name)

    def loss_fn(params: Any, batch: Any, key: jax.Array) -> tuple[jax.Array, dict[str, Any]]:
        entry = params["ledger"][own, 0]
        return loss(params, batch) - (entry - jax.lax.stop_gradient(entry)), {}

    optimizers = {"model": optax.adam(optax.linear_schedule(1e-2, 0, steps))}
    labels = dict.fromkeys(params, "model") | {"ledger": "ledger"}
    tx = optax.multi_transform(optimizers | {"ledger": optax.sgd(ENTRY)}, labels)
    specs = dict.fromkeys(params, P())
    if "model" in mesh.shape:
        specs |= {"hidden": P(None, "model"), "head": P("model")}
    result = islands.run(
        make_step(loss_fn, optax.chain(mean_gradients("data"), tx), mesh, specs=specs),
        params,
        Windows(task, island.seed(), mesh),
        folder,
        steps,
        island=island,
        save_every=200,
    )
    if not result.finished:
        return STOPPED
    whole = multihost_utils.process_allgather(result.params, tiled=True)
    (folder / f"final-{jax.process_index()}.json").write_text(json.dumps(digests(whole)))
    return 0


def random_fragment(job: Job, record: Record) -> range:
    """The next fragment; the promises hold for any size, so it does not follow the link here."""
    total = len(job.parts)
    first, size = record.parts.stop % total, random.choice([2, 5, 6, total])
    return range(first, min(first + size, total)) if job.is_automatic else job.parts


def stop_at_traps(folder: Path) -> None:
    """If there is a trap, the island stops between merging a part and uploading it.

    It renames ``TRAP`` to ``NAME.caught``, and goes on when that file is gone.
    """
    merge, caught = Job.merge, folder.with_suffix(".caught")

    def merge_and_stop(*arguments: Any) -> bytes:
        merged = merge(*arguments)
        with contextlib.suppress(FileNotFoundError):
            folder.with_name(TRAP).rename(caught)
        while caught.exists():
            time.sleep(0.01)
        return merged

    Job.merge = merge_and_stop


def parameters() -> dict[str, Any]:
    """The first weights: a table, one hidden layer, a head, and the ledger."""
    numbers = np.random.default_rng(0)
    shapes = {"embed": (BYTES, WIDTH), "hidden": (CONTEXT * WIDTH, HIDDEN), "head": (HIDDEN, BYTES)}
    found = {name: numbers.normal(0, 0.1, x).astype(np.float32) for name, x in shapes.items()}
    return found | {"ledger": np.zeros((len(MESHES), 256), np.float32)}


def loss(params: Any, windows: Any) -> jax.Array:
    """The mean loss for the last byte of each window."""
    context = jnp.asarray(params["embed"])[windows[:, :-1]].reshape(len(windows), -1)
    logits = jax.nn.relu(context @ params["hidden"]) @ params["head"]
    return optax.softmax_cross_entropy_with_integer_labels(logits, windows[:, -1]).mean()


def digests(params: dict[str, Any]) -> dict[str, str]:
    """The digest of each weight's bits."""
    return {name: digest_of([np.ascontiguousarray(x)]) for name, x in params.items()}


def write_text(file: Path) -> None:
    """Stores the ASCII bytes of the top-level modules of Python's standard library."""
    text = b"".join(x.read_bytes() for x in sorted(Path(os.__file__).parent.glob("*.py")))
    ids = np.frombuffer(text, np.uint8)
    np.save(file, ids[ids < BYTES])


def windows(text: Any, count: int, seed: Any, held_out: bool = False) -> Any:
    """Random windows; those that begin in every tenth block of 4,096 bytes are held out."""
    numbers = np.random.default_rng(seed)
    blocks = 10 * numbers.integers(len(text) // 40960, size=count)
    blocks += 0 if held_out else numbers.integers(1, 10, count)
    starts = 4096 * blocks + numbers.integers(4096 - CONTEXT, size=count)
    return text[starts[:, None] + np.arange(CONTEXT + 1)].astype(np.int32)


class Windows:
    """An island's batches. Each takes ``step_seconds``, as a larger model's step would."""

    def __init__(self, task: Task, seed: int, mesh: Any) -> None:
        self._task, self._seed, self._mesh, self._number = task, seed, mesh, 0
        self._text = np.load(task.text, mmap_mode="r")

    def __iter__(self) -> Windows:
        return self

    def __next__(self) -> Any:
        time.sleep(self._task.step_seconds)
        self._number += 1
        rows = windows(self._text, self._task.batch, [self._seed, self._number])
        own = np.split(rows, jax.process_count())[jax.process_index()]
        return global_batch(own, self._mesh)

    def state(self) -> dict[str, int]:
        return {"number": self._number}

    def restore(self, state: dict[str, int]) -> None:
        self._number = state["number"]
