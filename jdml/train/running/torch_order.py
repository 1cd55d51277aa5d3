"""Saves the random state from which PyTorch draws an epoch's order, without importing PyTorch.

``DataLoader(shuffle=True)`` draws its workers' seeds in ``iter()``. It draws the order there too if
it has workers, and otherwise for its first batch. So the generators are saved at both moments. The
global generator is included for any source, because that may wrap such a loader.
"""

import base64
import io
import sys
import zlib
from typing import Any

import numpy as np

ENTRY_KEY = "jdml.torch_order.1"
"""The key of :attr:`TorchOrder.record` in a process's entry of a saved position."""

_SAMPLER_MODULES = ("torch.utils.data.sampler", "torch.utils.data.distributed")
_ORDERED_SAMPLERS = ("SequentialSampler", "DistributedSampler")


class TorchOrder:
    """Records or repeats the random numbers at the start of each epoch of a source.

    Attributes:
      record: JSON for the current epoch; None if its start has drawn nothing from PyTorch.
      given: The saved record that the current epoch repeats, if any.
    """

    def __init__(self, source: Any) -> None:
        self.record: dict[str, Any] | None = None
        self.given: dict[str, Any] | None = None
        self._source = source
        self._repeats = False
        self._states: list[list[bytes]] = []  # of each generator, at each moment so far
        self._had_workers = False

    def repeat(self, record: dict[str, Any] | None) -> None:
        """Makes the next ``iter()`` start the recorded epoch; with None, a new one."""
        self.record = self.given = record
        self._repeats = record is not None

    def before_iter(self) -> None:
        """Must be called before ``iter(source)``."""
        self._states = []
        self._had_workers = _has_running_workers(self._source)
        self._visit_generators()
        # Persistent workers get a seed only when they start, so make up for that draw.
        if self._repeats and self.record and self._had_workers > self.record["had_workers"]:
            torch = sys.modules["torch"]
            torch.empty((), dtype=torch.int64).random_(generator=self._source.generator)

    def before_first_batch(self) -> None:
        """Must be called before the first batch of that iterator is read."""
        self._visit_generators()

    def after_first_batch(self) -> None:
        """Completes :attr:`record`."""
        if self._repeats:
            self._repeats = False
            return
        self.record = None
        states = _get_states(_find_generators(self._source))
        if all(earlier == states for earlier in self._states):
            return
        joined = b"".join(state for moment in self._states for state in moment)
        self.record = {
            "sizes": [list(map(len, moment)) for moment in self._states],
            "states": base64.b64encode(zlib.compress(joined)).decode(),
            "had_workers": self._had_workers,
        }

    @property
    def is_known(self) -> bool:
        """Whether the source is a loader whose sampler gives the recorded order again."""
        samplers = _find_samplers(self._source)
        if not samplers or any(type(x).__module__ not in _SAMPLER_MODULES for x in samplers):
            return False
        return self.given is not None or type(samplers[-1]).__name__ in _ORDERED_SAMPLERS

    def _visit_generators(self) -> None:
        """Restores the generators' states of this moment, if they are repeated, and notes them."""
        generators = _find_generators(self._source)
        if self._repeats and self.record:
            states = _decode(self.record)[len(self._states)]
            # The script may have changed. If the order then differs, the first batch shows it.
            for generator, state in zip(generators, states, strict=False):
                if len(state) == len(generator.get_state()):
                    array = np.frombuffer(state, np.uint8).copy()
                    generator.set_state(sys.modules["torch"].from_numpy(array))
        self._states.append(_get_states(generators))


def _decode(record: dict[str, Any]) -> list[list[bytes]]:
    joined = io.BytesIO(zlib.decompress(base64.b64decode(record["states"])))
    return [[joined.read(size) for size in sizes] for sizes in record["sizes"]]


def _get_states(generators: list[Any]) -> list[bytes]:
    return [generator.get_state().numpy().tobytes() for generator in generators]


def _find_generators(source: Any) -> list[Any]:
    """Returns the global generator, and those of a loader and its samplers."""
    torch = sys.modules.get("torch")
    if torch is None or not hasattr(torch, "default_generator"):
        return []
    generators = [torch.default_generator]
    for owner in source, *_find_samplers(source):
        if isinstance(generator := getattr(owner, "generator", None), torch.Generator):
            generators.append(generator)
    return generators


def _find_samplers(source: Any) -> list[Any]:
    """Returns the samplers that a loader uses, from the outermost one."""
    sampler = getattr(source, "batch_sampler", None)
    if sampler is None:
        sampler = getattr(source, "sampler", None)
    samplers: list[Any] = []
    while sampler is not None and all(sampler is not x for x in samplers):
        samplers.append(sampler)
        sampler = getattr(sampler, "sampler", None)
    return samplers


def _has_running_workers(source: Any) -> bool:
    is_persistent = getattr(source, "persistent_workers", False)
    return bool(is_persistent) and getattr(source, "_iterator", None) is not None
