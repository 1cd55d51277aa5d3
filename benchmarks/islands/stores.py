"""The stores of the campaign, and the ways to lose them. No packet leaves their namespaces."""

import contextlib
import ctypes
import dataclasses
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Literal

from benchmarks.harness import emulator
from benchmarks.harness.namespaces import INTERFACE, LinkedWorker, linked_workers, shape
from benchmarks.harness.s3_server import BUCKET, switched_s3_server

Kind = Literal["folder", "s3", "gs"]
_NETWORK = 0x40000000  # CLONE_NEWNET


@dataclasses.dataclass(frozen=True)
class Place:
    """Where a process runs, and how it reaches the store."""

    store: str
    namespace: str | None = None
    environment: dict[str, str] = dataclasses.field(default_factory=dict)

    def enter(self) -> None:
        """Moves this process there; call it before any thread is started."""
        os.environ.update(self.environment)
        if self.namespace is not None:
            with open(f"/run/netns/{self.namespace}") as file:
                if ctypes.CDLL(None, use_errno=True).setns(file.fileno(), _NETWORK):
                    raise OSError(ctypes.get_errno(), f"cannot enter {self.namespace}")


@dataclasses.dataclass(frozen=True)
class Store:
    """A store for one job.

    Attributes:
      places: One for each island.
      beside: A place that is never cut off.
      connect: Cuts an island off, or connects it again; None if all share one link.
      serve: Takes the store away from all, or brings it back.
      links: Each island's link, if it has its own.
    """

    places: dict[str, Place]
    beside: Place
    connect: Callable[[str, bool], None] | None
    serve: Callable[[bool], None]
    links: dict[str, LinkedWorker] = dataclasses.field(default_factory=dict)


def store_of(
    kind: Kind, names: Sequence[str], scratch: Path, megabits_per_s: float | None
) -> contextlib.AbstractContextManager[Store]:
    """An empty store of this kind, which ends with the context."""
    if kind == "s3":
        return _minio(names, megabits_per_s)
    return _folder(names, scratch) if kind == "folder" else _emulated_gs(names)


@contextlib.contextmanager
def _folder(names: Sequence[str], scratch: Path) -> Iterator[Store]:
    """Each island reaches the folder by a link. While that points at itself, all access fails."""
    (scratch / "shared").mkdir()
    cut: set[str | None] = set()

    def connect(name: str | None, on: bool) -> None:
        (cut.discard if on else cut.add)(name)
        for own in names:
            (scratch / "link").symlink_to(f"mount-{own}" if cut & {own, None} else "shared")
            (scratch / "link").replace(scratch / f"mount-{own}")

    connect(None, True)
    places = {name: Place(str(scratch / f"mount-{name}/job")) for name in names}
    yield Store(places, Place(str(scratch / "shared/job")), connect, lambda on: connect(None, on))


@contextlib.contextmanager
def _minio(names: Sequence[str], megabits_per_s: float | None) -> Iterator[Store]:
    """MinIO, with a shaped link to each island. It is taken away by SIGKILL."""
    with (
        linked_workers(len(names) + 1, megabits_per_s) as (server, *workers),
        switched_s3_server(server) as (access, serve),
    ):
        shape([server], megabits_per_s and len(names) * megabits_per_s)
        links = dict(zip(names, workers, strict=True))

        def connect(name: str, on: bool) -> None:
            link = ["link", "set", INTERFACE, "up" if on else "down"]
            subprocess.run(["ip", "-n", links[name].namespace, *link], check=True)

        def place(worker: LinkedWorker) -> Place:
            return Place(f"{BUCKET}/job", worker.namespace, emulator.ENVIRONMENT | access)

        yield Store({k: place(x) for k, x in links.items()}, place(server), connect, serve, links)


@contextlib.contextmanager
def _emulated_gs(names: Sequence[str]) -> Iterator[Store]:
    """The emulator, with write conditions. Its objects are in memory, so it is only frozen."""
    with linked_workers(1) as (worker,):
        script = Path(emulator.__file__).with_name("gs_server.py")
        command, quiet = worker.command(sys.executable, "-P", str(script)), subprocess.DEVNULL
        server = subprocess.Popen(command, stdout=quiet, stderr=quiet)
        place = Place("gs://bucket/job", worker.namespace, emulator.ENVIRONMENT)

        def serve(on: bool) -> None:
            server.send_signal(signal.SIGCONT if on else signal.SIGSTOP)

        try:
            yield Store(dict.fromkeys(names, place), place, None, serve)
        finally:
            server.kill()
            server.wait()
