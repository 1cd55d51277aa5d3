"""What a comparison consists of, and how it is timed."""

import gc
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import jax
from rich.console import Console

QUIET = Console(quiet=True)
NUM_DEVICES = 4
ROUNDS = 5


class Pair(NamedTuple):
    """Two functions that do the same work, and return the arrays to wait for."""

    ours: Callable[[], Any]
    peer: Callable[[], Any]


class Comparison(NamedTuple):
    """An interface of jdml and its peer.

    Attributes:
      name: The name for ``--only``.
      peer: What jdml is compared with.
      prepare: Returns both functions for a size and an empty folder. It is not timed.
      sizes: A small and a large size.
      unit: What a size counts.
      compiles: Whether tracing and compiling are part of the work.
    """

    name: str
    peer: str
    prepare: Callable[[int, Path], Pair]
    sizes: tuple[int, int]
    unit: str
    compiles: bool = False


class Row(NamedTuple):
    """The processor seconds of both sides of a comparison, for one size."""

    name: str
    size: str
    peer: str
    our_seconds: float
    peer_seconds: float

    @property
    def ratio(self) -> float:
        return self.our_seconds / self.peer_seconds


def measure(comparison: Comparison, size: int, folder: Path) -> Row:
    """Runs both sides in turns, so that a busy machine affects both, and takes their least times.

    The number of rounds does not depend on the times, because all processes must agree on it.
    """
    own_folder = folder / comparison.name / str(size)
    own_folder.mkdir(parents=True, exist_ok=True)
    pair = comparison.prepare(size, own_folder)
    num_rounds = 1 + ROUNDS  # the first one compiles
    if comparison.compiles:
        num_rounds = 2 if size == comparison.sizes[0] else 1  # the first one imports
    ours, peer = [], []
    for _ in range(num_rounds):
        ours.append(_time_call(pair.ours, comparison.compiles))
        peer.append(_time_call(pair.peer, comparison.compiles))
    unit = comparison.unit.removesuffix("s") if size == 1 else comparison.unit
    return Row(comparison.name, f"{size:,} {unit}", comparison.peer, min(ours), min(peer))


def _time_call(function: Callable[[], Any], compiles: bool) -> float:
    if compiles:
        jax.clear_caches()
        gc.collect()
    start = time.process_time()
    jax.block_until_ready(function())
    return time.process_time() - start


def repeated(function: Callable[[], Any], num_calls: int = 20) -> Callable[[], None]:
    """Repeats a call that is too short to time alone, and waits for each result."""

    def repeat() -> None:
        for _ in range(num_calls):
            jax.block_until_ready(function())

    return repeat


def make_mesh(axis: str, num_devices: int) -> jax.sharding.Mesh:
    return jax.sharding.Mesh(jax.devices()[:num_devices], axis)


def make_subfolder(folder: Path) -> Path:
    return Path(tempfile.mkdtemp(dir=folder))
