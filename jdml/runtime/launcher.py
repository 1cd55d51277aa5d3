"""Starts several processes on this machine, forwards their output and signals, and ends them.

This implements ``jdml launch``. Each child gets its rank and the coordinator's address through
``JDML_*`` environment variables, which ``jdml.initialize`` reads.
"""

import ctypes
import os
import re
import runpy
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import IO, Any

from jdml.runtime.exit_on_failure import DIVERGED, note_failure
from jdml.runtime.full_disk import TolerantStream
from jdml.runtime.log_filter import without_noise
from jdml.runtime.switches import wants_traceback
from jdml.runtime.wording import counted

_GRACE_SECONDS = 3.0  # from asking a process to end until killing it, after another has failed
GRACE_SECONDS = 25.0
"""Time that processes get to save after a stop signal; just below Kubernetes' limit of 30 s."""
_STOPPED = 75  # jdml.train.STOPPED, whose import would need JAX
_PR_SET_PDEATHSIG = 1


def python_command(words: Sequence[str]) -> list[str]:
    """The command line of a process that runs ``SCRIPT …``, ``-m MODULE …`` or ``jdml …``."""
    return [sys.executable, "-c", "from jdml.runtime.launcher import child; child()", *words]


def child() -> None:
    """Runs the script of ``sys.argv`` in place of the interpreter, and records its exit code.

    Exit functions cannot detect ``sys.exit(3)``, so JAX would otherwise wait for the other
    processes.
    """
    del sys.argv[0]
    if sys.argv[0] == "jdml":
        sys.argv.insert(0, "-m")
        if sys.path[0] == "":  # as for the installed command, a user's files shadow no package
            del sys.path[0]
    try:
        if sys.argv[0] == "-m":
            del sys.argv[0]
            runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
        else:
            script = Path(sys.argv[0])
            sys.path[0] = str(script.resolve().parent)
            names = sys.modules["__main__"].__dict__
            names["__file__"] = str(script)
            exec(compile(script.read_bytes(), str(script), "exec"), names)
    except SystemExit as leaving:
        # As in Python: None gives 0, an int its low byte, and anything else 1.
        default_code = 0 if leaving.code is None else 1
        note_failure(leaving.code & 0xFF if isinstance(leaving.code, int) else default_code)
        raise
    except KeyboardInterrupt:  # the launcher has forwarded the signal and printed a message
        if wants_traceback():
            raise
        note_failure(130)
        sys.exit(130)


def run(
    command: Sequence[str],
    *,
    num_processes: int,
    devices_per_process: int = 1,
    gpu: bool = False,
    port: int | None = None,
    grace: float = GRACE_SECONDS,
    restarts: int = 0,
    min_processes: int | None = None,
) -> int:
    """Starts ``command`` ``num_processes`` times and waits for the processes.

    After a failure all processes are started again, at most ``restarts`` times, each time with one
    process fewer if ``min_processes`` allows it. There is no restart after an exit code that would
    occur again: 2 (options), ``jdml.train.DIVERGED``, ``jdml.train.STOPPED``.

    Returns:
      0 if all processes succeeded; otherwise the exit code of the first that failed (128 + signal
      if a signal ended it). After Ctrl-C or SIGTERM the exit code of the processes if it is a
      special one (``jdml.train.STOPPED``), otherwise 130 or 143.
    """
    least = num_processes if min_processes is None else min_processes
    for restarts_left in range(restarts, -1, -1):
        job = num_processes, devices_per_process, gpu, port or _free_port()
        environments = [_environment(rank, *job) for rank in range(num_processes)]
        code, stopped = _run_once(command, environments, grace)
        if code in (0, 2, _STOPPED, DIVERGED) or stopped or not restarts_left:
            break
        # Drop one process, unless the count is already at or below the minimum.
        num_processes = max(num_processes - 1, min(num_processes, least))
        _say(
            f"starting again with {_processes(num_processes)}; "
            f"{counted(restarts_left - 1, 'more restart')}"
        )
    return code


def _run_once(command: Sequence[str], environments: list[Any], grace: float) -> tuple[int, bool]:
    """Returns the exit code, and whether a signal stopped the job."""
    started: list[subprocess.Popen[bytes]] = []
    pumps: list[threading.Thread] = []
    lock = threading.Lock()
    stopped: list[int] = []
    die_with_parent = _death_with_parent()
    previous = {
        number: signal.signal(number, lambda got, _: stopped.append(got))
        for number in (signal.SIGINT, signal.SIGTERM)
    }
    try:
        for environment in environments:
            started.append(
                subprocess.Popen(
                    list(command),
                    env=environment,
                    stdin=subprocess.DEVNULL,
                    stdout=subprocess.PIPE,
                    stderr=subprocess.PIPE,
                    start_new_session=True,
                    preexec_fn=die_with_parent,
                )
            )
        for rank, process in enumerate(started):
            for source, target in ((process.stdout, sys.stdout), (process.stderr, sys.stderr)):
                pump = threading.Thread(
                    target=_pump, args=(rank, source, target, lock), daemon=True
                )
                pump.start()
                pumps.append(pump)
        code = _wait(started, stopped, grace)
    finally:
        _end(started)
        for pump in pumps:
            pump.join(timeout=_GRACE_SECONDS)
        for number, handler in previous.items():
            signal.signal(number, handler)
    return code, bool(stopped)


def _free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])


def _environment(rank: int, num: int, num_devices: int, gpu: bool, port: int) -> dict[str, str]:
    environment = dict(os.environ)
    environment |= {
        "JDML_COORDINATOR": f"127.0.0.1:{port}",
        "JDML_NUM_PROCESSES": str(num),
        "JDML_PROCESS_ID": str(rank),
        "PYTHONUNBUFFERED": "1",
        # Processes that iterate over a set in different orders would trace different programs.
        "PYTHONHASHSEED": os.environ.get("PYTHONHASHSEED") or "0",
    }
    if gpu:
        mine = range(rank * num_devices, (rank + 1) * num_devices)
        environment["JAX_LOCAL_DEVICE_IDS"] = ",".join(map(str, mine))
        return environment
    environment["JAX_PLATFORMS"] = "cpu"
    environment["JAX_NUM_CPU_DEVICES"] = str(num_devices)
    # JAX raises an error if the number of devices is set twice.
    flags = re.sub(
        r"--xla_force_host_platform_device_count=\d+", "", environment.get("XLA_FLAGS", "")
    )
    environment["XLA_FLAGS"] = flags.strip()
    return environment


def _death_with_parent() -> Callable[[], object] | None:
    """A function that makes the kernel end a child if the launcher is killed (Linux)."""
    if sys.platform != "linux":
        return None
    prctl = ctypes.CDLL(None).prctl  # resolved now, as little is safe between fork and exec
    return lambda: prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)


def _pump(rank: int, source: IO[bytes], target: IO[str], lock: threading.Lock) -> None:
    """Copies a child's output to ``target``, prefixing each line with the rank."""
    output = TolerantStream(target)  # if this thread ended, the process would block on its pipe
    for text in without_noise(line.decode(errors="replace") for line in source):
        with lock:
            output.write(f"[{rank}] {text}" if text.endswith("\n") else f"[{rank}] {text}\n")


def _wait(started: Sequence[subprocess.Popen[bytes]], stopped: list[int], grace: float) -> int:
    """Waits until all processes succeed, one fails, or a signal arrives; returns the exit code.

    The signal handlers append the signals that they receive to ``stopped``.
    """
    while True:
        codes = [process.poll() for process in started]
        if stopped:
            return _stop(started, stopped, grace)
        failed = [(rank, code) for rank, code in enumerate(codes) if code]
        if failed:
            rank, code = failed[0]
            if code == _STOPPED:  # the other processes are about to end with the same code
                _wait_for_all(started, stopped, grace)
                return code
            how = f"exited with code {code}"
            # Popen reports a death by signal N as -N, and shells as 128 + N.
            if code < 0:
                how, code = f"was ended by {signal.Signals(-code).name}", 128 - code
            _say(f"process {rank} {how}; ending the others")
            return code
        if all(code == 0 for code in codes):
            return 0
        time.sleep(0.05)


def _stop(started: Sequence[subprocess.Popen[bytes]], stopped: list[int], grace: float) -> int:
    """Forwards a signal and waits for the processes to end, or for a second signal."""
    number = stopped[0]
    _say(
        f"{signal.Signals(number).name}; ending {_processes(len(started))}, "
        f"with {grace:g} s to save"
    )
    _send(started, number)
    _wait_for_all(started, stopped, grace)
    codes = [process.returncode for process in started if 0 < (process.returncode or 0) < 128]
    return codes[0] if codes else 128 + number


def _wait_for_all(
    started: Sequence[subprocess.Popen[bytes]], stopped: list[int], grace: float
) -> None:
    """Waits until all processes have ended, the time is up, or another signal arrives."""
    deadline, num_signals = time.monotonic() + grace, len(stopped)
    has_failed = False
    while time.monotonic() < deadline and len(stopped) == num_signals:
        codes = [process.poll() for process in started]
        if None not in codes:
            return
        if not has_failed and any(code not in (None, 0, _STOPPED) for code in codes):
            has_failed = (
                True  # a process ended without saving, and the others cannot save without it
            )
            deadline = min(deadline, time.monotonic() + _GRACE_SECONDS)
        time.sleep(0.02)


def _end(started: Sequence[subprocess.Popen[bytes]]) -> None:
    """Ends the remaining processes and their children, with SIGTERM and then SIGKILL."""
    for number in (signal.SIGTERM, signal.SIGKILL):
        _send(started, number)
        deadline = time.monotonic() + _GRACE_SECONDS
        while time.monotonic() < deadline and any(p.poll() is None for p in started):
            time.sleep(0.02)


def _send(started: Sequence[subprocess.Popen[bytes]], number: int) -> None:
    for process in started:
        if process.poll() is None:
            os.killpg(process.pid, number)


def _processes(number: int) -> str:
    return counted(number, "process", "processes")


def _say(text: str) -> None:
    print(f"launch: {text}", file=TolerantStream(sys.stderr))
