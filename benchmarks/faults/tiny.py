"""A run of about a second: a tiny model, which differs between workers until they average."""

import atexit
import os
import signal
import sys
import threading
import time
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.sharding import NamedSharding, PartitionSpec
from rich.console import Console

from jdml.aggregate import average_params
from jdml.runtime import watchdog
from jdml.runtime.hosts import initialize
from jdml.runtime.storage import as_path
from jdml.sharding import make_mesh
from jdml.text import Batches, Corpus
from jdml.train import STOPPED, Checkpointer, MetricsLog, fit, make_step

NUM_STEPS, SAVE_EVERY = 24, 3
CONFIG = {"width": 8, "seed": 0}
SUSPENDED = "suspended in "
"""Start of the line that a process prints before it suspends itself, with the operation."""


def main(
    program: Callable[[str], bool], folder: str, log: str, environment: dict[str, str]
) -> None:
    """Runs a program such as :func:`train` as a process, with the exit status of a script."""
    os.setsid()
    os.environ.update(environment)
    written = os.open(log, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    os.dup2(written, 1)
    os.dup2(written, 2)
    try:
        finished = program(folder)
        status = 0 if finished else STOPPED
    except BaseException:
        traceback.print_exc()
        status = 1
    if status and "jdml.runtime.exit_on_failure" in sys.modules:
        sys.modules["jdml.runtime.exit_on_failure"].note_failure(status)
    atexit._run_exitfuncs()  # multiprocessing does not call them
    # Python 3.13 removes JAX's own exit function from a fork. Without this wait for the others,
    # process 0 can end first, which aborts them.
    jax.distributed.shutdown()
    sys.exit(status)


def train(folder: str) -> bool:
    """Trains from the newest checkpoint to the end; returns whether the run has finished."""
    configure()
    if "STOPS_IN" in os.environ:
        stand_still(os.environ["STOPS_IN"].split())
    initialize(
        timeout=float(os.environ.get("JOIN_SECONDS", "300")),
        heartbeat_timeout=float(os.environ.get("HEARTBEAT_SECONDS", "100")),
    )
    where = as_path(folder)
    mesh = make_mesh({"data": 2})
    init, step = make_step(loss, optimizer(), mesh)
    batches = make_batches(mesh)
    with Checkpointer(where / "checkpoints", CONFIG, keep=2) as checkpointer:
        checkpointer.claim()
        if checkpointer.latest_step() is None:
            state = init(parameters(), 0)
        else:
            state, position, _ = checkpointer.restore(init.abstract(parameters(), 0))
            batches.restore(position)
        first = jax.process_index() == 0
        with MetricsLog(where / "metrics.jsonl", int(state.step), write=first) as log:
            result = fit(
                step,
                state,
                batches,
                NUM_STEPS,
                mesh=mesh,
                checkpointer=checkpointer,
                save_every=SAVE_EVERY,
                log=log,
                console=Console(width=200),
            )
    return result.finished


def configure() -> None:
    """Configures two devices in total, and a compilation cache on disk."""
    jax.config.update("jax_platforms", "cpu")
    jax.config.update("jax_num_cpu_devices", 2 // int(os.environ.get("JDML_NUM_PROCESSES", "1")))
    jax.config.update("jax_persistent_cache_min_compile_time_secs", 0.0)


def stand_still(functions: list[str]) -> None:
    """Suspends this process as soon as its main thread is inside these functions, outermost first.

    A thread looks for them every millisecond, so the moment within the innermost one varies. The
    last line that starts with ``SUSPENDED`` names the operation that :mod:`jdml.runtime.watchdog`
    should report.
    """
    main = threading.main_thread().ident

    def look() -> None:
        while True:
            frame, wanted = sys._current_frames().get(main or 0), list(functions)
            while frame is not None and wanted:
                if frame.f_code.co_name == wanted[-1]:
                    wanted.pop()
                frame = frame.f_back
            if not wanted:
                operation = watchdog.current()
                print(f"{SUSPENDED}{operation!r}", flush=True)
                if operation == watchdog.current():  # it was not over before the line was written
                    os.kill(os.getpid(), signal.SIGSTOP)
                    return
            time.sleep(0.001)

    threading.Thread(target=look, daemon=True).start()


def parameters() -> dict[str, Any]:
    """Parameters of a lookup table and a linear layer."""
    numbers = np.random.default_rng(0)
    width = CONFIG["width"]
    return {
        "embed": jnp.asarray(numbers.normal(size=(256, width)), jnp.float32),
        "head": jnp.asarray(numbers.normal(size=(width, 256)), jnp.float32),
    }


def loss(params: Any, batch: Any, key: jax.Array) -> tuple[jax.Array, dict[str, jax.Array]]:
    """Loss for the next byte, with dropout, so that it depends on the random key."""
    kept = jax.random.bernoulli(key, 0.9, (*batch["inputs"].shape, CONFIG["width"]))
    logits = (params["embed"][batch["inputs"]] * kept) @ params["head"]
    losses = optax.softmax_cross_entropy_with_integer_labels(logits, batch["targets"])
    return losses.mean(), {}


def optimizer() -> optax.GradientTransformation:
    """Models and moments differ between workers in three of four steps; all must be restored."""
    return optax.chain(optax.adam(1e-2), average_params("data", every=4))


def make_batches(mesh: Any) -> Batches:
    """Batches of random bytes, in an order that depends on the position."""
    tokens = np.random.default_rng(1).integers(0, 256, 4000).astype(np.uint8)
    placed = NamedSharding(mesh, PartitionSpec("data"))
    return Batches(Corpus(tokens, 256, "random"), 4, 8, sharding=placed)


def outcome(folder: str | Path) -> tuple[Any, list[Any]]:
    """The checksums of all arrays at the last step, and ``[step, loss]`` of every logged row."""
    from jdml.train import read_metrics

    saved = Checkpointer(as_path(folder) / "checkpoints", read_only=True)
    latest = saved.latest_step()
    digests = saved.metadata(latest)["digests"] if latest == NUM_STEPS else f"ends at {latest}"
    rows = read_metrics(as_path(folder) / "metrics.jsonl")
    return digests, [[row["step"], row["loss"]] for row in rows]
