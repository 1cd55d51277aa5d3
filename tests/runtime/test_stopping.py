"""Several processes that get a signal to stop: all of them save the same step and end."""

import os
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import jax
import numpy as np
import pytest

from jdml.runtime import launcher
from jdml.runtime.deferred_signals import deferring_signals
from jdml.runtime.stopping import stop_on_signals
from jdml.train import DIVERGED, STOPPED, Checkpointer, read_metrics
from tests.support.compiling import child_environment
from tests.support.renumbered import RENUMBERED
from tests.support.waiting import PATIENCE

ROOT = Path(__file__).resolve().parents[2]

TRAIN = """
import os, sys
import jax.numpy as jnp, numpy as np, optax
from jdml.aggregate import mean_gradients
from jdml.partition.sources import Offline
from jdml.sharding import initialize, make_mesh
from jdml.cli import launch
from jdml.train import STOPPED, Checkpointer, MetricsLog, fit, make_step

host = initialize()
mesh = make_mesh({"data": -1})
init, step = make_step(
    lambda p, b, k: (jnp.mean((b["x"] @ p["w"]) ** 2), {}),
    optax.chain(mean_gradients("data"), optax.sgd(1e-3)),
    mesh,
)
state = init({"w": jnp.ones((4, 1))}, 0)
data = Offline({"x": np.ones((64, 4), np.float32)}, 4, mesh.size).batches(mesh)


class Log(MetricsLog):
    def append(self, row):
        super().append(row)
        if row["step"] == 5:
            print("pid", os.getpid(), flush=True)


with Checkpointer(sys.argv[1]) as checkpointer, Log(sys.argv[1] + f"/../{host.process_id}") as log:
    finished = fit(step, state, data, 10**7, mesh=mesh, checkpointer=checkpointer, log=log).finished
sys.exit(0 if finished else STOPPED)
"""


def started(tmp_path, text, *arguments):
    script = tmp_path / "script.py"
    script.write_text(text)
    return subprocess.Popen(
        [sys.executable, "-m", "jdml", "launch", "-n", "2", "--", str(script), *arguments],
        cwd=ROOT,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        text=True,
    )


def pids(launcher):
    lines = (line.split() for line in launcher.stdout if "] pid " in line)
    return [int(next(lines)[2]) for _ in range(2)]


@pytest.mark.slow
def test_if_one_process_is_told_all_save_the_same_step(tmp_path):
    launcher = started(tmp_path, TRAIN, str(tmp_path / "run"))
    try:
        os.kill(pids(launcher)[0], signal.SIGINT)
        assert launcher.wait(PATIENCE) == STOPPED
    finally:
        launcher.kill()
        launcher.communicate()
    (step,) = Checkpointer(tmp_path / "run", read_only=True).steps()
    assert step > 5
    for process in ("0", "1"):
        assert [row["step"] for row in read_metrics(tmp_path / process)] == [*range(1, step + 1)]


@pytest.mark.slow
@pytest.mark.parametrize("jax_use", ["custom loop", "handler"])
def test_every_loop_of_a_job_stops(tmp_path, jax_use):
    program = [*RENUMBERED, Path(__file__).with_name("stops_program.py"), tmp_path, jax_use]
    done = subprocess.run(
        [sys.executable, "-m", "jdml", "launch", "-n", "2", "--", *program],
        cwd=ROOT,
        env=child_environment(),
        capture_output=True,
        text=True,
        timeout=PATIENCE,
        check=False,
    )
    assert done.returncode == 0, done.stderr[-3000:]


NO_LOOP = """
import os, time, jax
from jdml.sharding import initialize
initialize()
jax.devices()
print("pid", os.getpid(), flush=True)
time.sleep(600)
"""


def test_the_launcher_knows_the_status():
    assert (launcher._STOPPED, launcher.DIVERGED) == (STOPPED, DIVERGED)


@pytest.mark.slow
def test_where_nobody_asks_sigterm_ends_the_process(tmp_path):
    launcher = started(tmp_path, NO_LOOP)
    try:
        os.kill(pids(launcher)[1], signal.SIGTERM)
        assert launcher.wait(PATIENCE) == 128 + signal.SIGTERM
    finally:
        launcher.kill()
        launcher.communicate()


RESUME = TRAIN.replace(
    "with Checkpointer(",
    """
from pathlib import Path
saved = Checkpointer(sys.argv[1], read_only=True)
if saved.steps():
    state, position, step_number = saved.restore(init.abstract({"w": jnp.ones((4, 1))}))
    data.restore(position)
    print("resumed at", step_number, "with", host.num_processes, flush=True)
elif host.process_id == 1:
    class Log(MetricsLog):
        def append(self, row):
            if row["step"] == 25:  # the second save has waited for the first
                os._exit(7)
with Checkpointer(""",
    1,
).replace("10**7, mesh=mesh", "30, save_every=10, mesh=mesh")


@pytest.mark.slow
def test_a_job_that_lost_a_process_goes_on_without_it(tmp_path):
    script = tmp_path / "script.py"
    script.write_text(RESUME.replace("4, mesh.size)", "8 // mesh.size, mesh.size)"))
    done = subprocess.run(
        [
            *(sys.executable, "-m", "jdml", "launch", "-n", "2", "--restarts", "1"),
            *("--min-processes", "1", "--", str(script), str(tmp_path / "run")),
        ],
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=PATIENCE,
        check=False,
    )
    assert done.returncode == 0, done.stderr[-3000:]
    assert "process 1 exited with code 7" in done.stderr
    assert "starting again with 1 process;" in done.stderr
    assert "with 1" in next(x for x in done.stdout.splitlines() if "resumed at" in x)
    assert Checkpointer(tmp_path / "run", read_only=True).latest_step() == 30


@pytest.mark.slow
def test_a_process_that_stands_still_ends_the_job(tmp_path):
    text = """
import pathlib, time, types
from jdml.runtime import hosts, watchdog

began = time.monotonic()  # the watchdog's clock stands still until both have reported
watchdog.time = types.SimpleNamespace(monotonic=lambda: began)
rank, folder = hosts.initialize().process_id, pathlib.Path(__file__).parent
watchdog.set_status("step 1", rare=True)
if rank == 0: watchdog.set_status("step 2", rare=True)
(folder / str(rank)).touch()
while not (folder / str(1 - rank)).exists(): time.sleep(0.01)
watchdog.time = time
time.sleep(600)
"""
    script = tmp_path / "script.py"
    script.write_text(text)
    done = subprocess.run(
        [sys.executable, "-m", "jdml", "launch", "-n", "2", "--", str(script)],
        cwd=ROOT,
        env=os.environ | {"JDML_STALL_SECONDS": "3"},
        capture_output=True,
        text=True,
        timeout=PATIENCE,
        check=False,
    )
    assert done.returncode == 1
    assert "process 1 of 2 is stuck: the last operation that it started is 'step 1'" in done.stderr


def test_a_second_sigterm_lets_the_run_save_and_ctrl_c_does_not():
    on_ctrl_c = signal.getsignal(signal.SIGINT)
    before = signal.signal(signal.SIGTERM, lambda *_: pytest.fail("the process would end"))
    try:
        with stop_on_signals() as told:
            signal.raise_signal(signal.SIGTERM)
            signal.raise_signal(signal.SIGTERM)
            assert told() == signal.SIGTERM
            assert signal.getsignal(signal.SIGINT) is on_ctrl_c
    finally:
        signal.signal(signal.SIGTERM, before)


@pytest.fixture
def delivered():
    """The signals that reach the program's own SIGTERM handler."""
    signals = []
    before = signal.signal(signal.SIGTERM, lambda number, frame: signals.append(number))
    yield signals
    signal.signal(signal.SIGTERM, before)


def test_a_switch_leaves_signals_to_the_program(delivered, monkeypatch):
    monkeypatch.setenv("JDML_HANDLE_SIGNALS", "0")
    with stop_on_signals() as told:
        signal.raise_signal(signal.SIGTERM)
        assert delivered == [signal.SIGTERM]
        assert told() == 0


@pytest.mark.parametrize("convert", [int, np.int64, jax.device_put])
def test_checkpointers_share_sigterm_from_the_first_check_until_closing(
    tmp_path, delivered, convert
):
    handler = signal.getsignal(signal.SIGTERM)
    with Checkpointer(tmp_path / "a") as first, Checkpointer(tmp_path / "b") as second:
        assert signal.getsignal(signal.SIGTERM) is handler
        assert not first.reached_preemption(convert(1))
        signal.raise_signal(signal.SIGTERM)
        assert not second.reached_preemption(convert(1))
        first.close()
        assert second.reached_preemption(convert(2))
        assert second.reached_preemption(convert(3))
        with pytest.raises(ValueError, match="an integer"):
            second.reached_preemption(0.5)
    assert signal.getsignal(signal.SIGTERM) is handler
    assert not delivered


def test_closing_passes_on_a_late_sigterm(tmp_path, delivered, capfd):
    with Checkpointer(tmp_path) as saver:
        assert not saver.reached_preemption(1)
        signal.raise_signal(signal.SIGTERM)
        assert "got SIGTERM" in capfd.readouterr().err
        assert not delivered
    assert delivered == [signal.SIGTERM]


def dying_loader(is_signaled):
    yield from (1, 2)
    if is_signaled:
        signal.raise_signal(signal.SIGTERM)
    raise RuntimeError("a worker has died")


class DeadLoader:
    def __iter__(self):
        raise RuntimeError("a persistent worker has died")


def test_a_loader_that_sigterm_kills_ends_the_loop_without_an_error(tmp_path, delivered):
    with Checkpointer(tmp_path) as saver:
        assert list(saver.until_preemption(dying_loader(is_signaled=True))) == [1, 2]
        assert not list(saver.until_preemption(DeadLoader()))  # the next epoch
        assert saver.reached_preemption(2)
    assert not delivered
    with Checkpointer(tmp_path) as saver:  # A script that does not ask must not just continue.
        list(saver.until_preemption(dying_loader(is_signaled=True)))
    assert delivered == [signal.SIGTERM]


def test_a_loader_that_fails_by_itself_raises(tmp_path, monkeypatch):
    monkeypatch.setattr("jdml.runtime.preemption.SIGNAL_DELAY", 0)
    with Checkpointer(tmp_path) as saver, pytest.raises(RuntimeError, match="has died"):
        list(saver.until_preemption(dying_loader(is_signaled=False)))


@pytest.mark.parametrize("is_deferred", [False, True])
def test_after_a_signal_a_dead_worker_raises_only_in_the_loader(is_deferred):
    def report_dead_worker(number, frame):  # as PyTorch does
        raise RuntimeError("a worker has died")

    before = signal.signal(signal.SIGCHLD, report_dead_worker)
    try:
        with stop_on_signals(), deferring_signals(unless=lambda: not is_deferred):
            signal.raise_signal(signal.SIGTERM)
            signal.raise_signal(signal.SIGCHLD)
        with pytest.raises(RuntimeError, match="has died"):
            signal.raise_signal(signal.SIGCHLD)
    finally:
        signal.signal(signal.SIGCHLD, before)


def test_a_loop_in_another_thread(tmp_path, delivered, monkeypatch):
    with Checkpointer(tmp_path) as saver, ThreadPoolExecutor(1) as thread:
        with pytest.raises(RuntimeError, match="main thread"):
            thread.submit(saver.reached_preemption, 0).result()
        with monkeypatch.context() as patch:
            patch.setenv("JDML_HANDLE_SIGNALS", "0")
            assert not thread.submit(saver.reached_preemption, 0).result()
        saver.reached_preemption(0)
        signal.raise_signal(signal.SIGTERM)
        assert thread.submit(saver.reached_preemption, 1).result()
        thread.submit(saver.close).result()
        signal.raise_signal(signal.SIGTERM)
        assert delivered == [signal.SIGTERM]
