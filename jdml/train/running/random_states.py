"""Saves the states of the NumPy and Python generators from which a source draws its first batch.

With these states, a source that shuffles or samples without a seed gives that batch again. The
generators are the global ones, and those that the source holds in an attribute or a variable.
"""

import contextlib
import inspect
import json
import random
from collections.abc import Iterator
from typing import Any

import numpy as np

ENTRY_KEY = "jdml.random_states.1"
"""The key of :attr:`RandomStates.record` in a checkpoint."""

_UNSEEDED = "unseeded"


class RandomStates:
    """Records or repeats the random numbers with which a source starts an epoch.

    Attributes:
      record: For each stage of the start, the initial state of each generator that it has used.
      to_repeat: A record whose states are set when these stages next begin.
    """

    def __init__(self, source: Any) -> None:
        self._source = source
        self.record: dict[str, dict[str, str]] = {}
        self.to_repeat: dict[str, dict[str, str]] = {}

    @contextlib.contextmanager
    def stage(self, name: str) -> Iterator[None]:
        """Wraps a stage of the start: the call of ``iter``, or the reading of the first batch."""
        generators = _find_generators(self._source)
        for label, state in self.to_repeat.get(name, {}).items():
            if label in generators and state != _UNSEEDED:
                with contextlib.suppress(ValueError):  # The script may use another algorithm now.
                    _set_state(generators[label], state)
        self.to_repeat = {key: x for key, x in self.to_repeat.items() if key != name}
        before = {label: _get_state(x) for label, x in generators.items()}
        yield
        used = {label: x for label, x in before.items() if x != _get_state(generators[label])}
        for label, generator in _find_generators(self._source).items():
            if generator is not generators.get(label) and _is_unseeded(generator):
                used[label] = _UNSEEDED
        self.record = {key: x for key, x in (self.record | {name: used}).items() if x}


def can_repeat(record: dict[str, dict[str, str]]) -> bool:
    """Returns False if the source has created a generator without a seed while it started."""
    return all(_UNSEEDED not in states.values() for states in record.values())


def _find_generators(source: Any) -> dict[str, Any]:
    variables = dict(getattr(source, "__dict__", {}))
    if frame := getattr(source, "gi_frame", None):
        variables |= {name: frame.f_globals.get(name) for name in frame.f_code.co_names}
        variables |= frame.f_locals
    elif inspect.isfunction(source):
        with contextlib.suppress(ValueError):  # a closure's variable has no value yet
            closure = inspect.getclosurevars(source)
            variables |= {**closure.globals, **closure.nonlocals}
    generators = {"numpy.random": np.random.get_bit_generator(), "random.Random": random}
    for name, value in variables.items():
        if isinstance(value, np.random.Generator):
            # A generator with another seed is another generator, and gets no saved state.
            seed = None if _is_unseeded(value.bit_generator) else _get_seed(value.bit_generator)
            generators[f"{name} {seed}"] = value.bit_generator
    return generators


def _get_seed(generator: Any) -> Any:
    return getattr(generator.seed_seq, "entropy", None)


def _is_unseeded(generator: Any) -> bool:
    seed = _get_seed(generator)
    return isinstance(seed, int) and seed >= 2**64  # NumPy takes 128 bits from the system


def _get_state(generator: Any) -> str:
    state = random.getstate() if generator is random else generator.state
    return json.dumps(state, default=np.ndarray.tolist)


def _set_state(generator: Any, text: str) -> None:
    if generator is random:
        version, words, next_gaussian = json.loads(text)
        random.setstate((version, tuple(words), next_gaussian))
    else:
        generator.state = json.loads(text)
