"""Watches the processes of a run with Ray while a test disturbs them."""

import json
import threading
from concurrent.futures import ThreadPoolExecutor

from jdml.communicate.pace.ray_backend import run_ray
from jdml.communicate.pace.ray_backend.server_monitor import ServerMonitor
from jdml.communicate.pace.ray_backend.worker_handle import WorkerHandle
from tests.support.waiting import PATIENCE, wait_until


def notes(folder):
    """For each process: ``(worker, clock, version, delay, staleness)`` of each update."""
    return {
        int(file.stem): [json.loads(line) for line in file.read_text().splitlines()]
        for file in folder.iterdir()
    }


def check_once_each(applied):
    updates = [(worker, clock) for worker, clock, *_ in applied]
    assert len(set(updates)) == len(updates)


def state_of(pid):
    try:
        with open(f"/proc/{pid}/stat") as file:
            return file.read().rpartition(")")[2].split()[0]
    except FileNotFoundError, ProcessLookupError:  # the latter if it ends during the reading
        return "X"


def has_ended(pid):
    return state_of(pid) in "ZX"


def give_up_only(monkeypatch, is_down):
    """The lease applies to these processes; on a slow machine the others may answer later."""
    for kind, pid_of in [
        (WorkerHandle, lambda worker: worker._report and worker._report.pid),
        (ServerMonitor, lambda monitor: monitor._place[1]),
    ]:

        def patience(self, usual=kind._patience.fget, pid_of=pid_of):
            pid = pid_of(self)
            return usual(self) if pid and is_down(pid) else PATIENCE

        monkeypatch.setattr(kind, "_patience", property(patience))


def run_during(script, server, workers, **options):
    """A run that lasts as long as ``script(until, happenings)``, which gets its own thread."""
    happenings, over = [], threading.Event()

    def until(condition):
        wait_until(lambda: over.is_set() or condition())
        assert not over.is_set(), "the run ended before the script"

    with ThreadPoolExecutor(1) as pool:
        played = pool.submit(script, until, happenings)
        played.add_done_callback(lambda _: over.set())
        options |= {"seconds": 2 * PATIENCE, "grace_seconds": PATIENCE}
        try:
            run = run_ray(server, workers, stop=over, on_happening=happenings.append, **options)
        finally:
            over.set()
    played.result()
    return run


def happened(happenings, what):
    return [h.who for h in happenings if h.what == what]
