"""Carries what is known of a state's privacy between a step and a ``Checkpointer``.

In a custom loop only the training state passes between the two, so each remembers the step
counters that it has returned. A step can so be used without importing the code for checkpoints.
"""

import weakref
from collections.abc import Callable
from typing import Any

import jax

from jdml._typing import PyTree
from jdml.train.privacy.guarantee import refuse_without_noise
from jdml.train.privacy.settings import Privacy, adds_noise

ContinueRun = Callable[[str, Privacy | None], None]
"""Continues the run that a state was restored from, given the caller's name and its privacy."""


# These map the ids of living step counters.
_privacy_by_counter: dict[int, Privacy] = {}
_continue_by_counter: dict[int, ContinueRun] = {}


def mark_counter(counter: Any, privacy: Privacy | None) -> None:
    """Remembers that the state with this step counter belongs to a private step."""
    if privacy is not None:
        _remember(_privacy_by_counter, counter, privacy)


def mark_restored(state: PyTree, continue_run: ContinueRun) -> None:
    """Lets a step on this state call ``continue_run`` first. Any scalar may be its counter."""
    for leaf in jax.tree.leaves(state):
        if getattr(leaf, "shape", None) == ():
            _remember(_continue_by_counter, leaf, continue_run)


def before_step(caller: str, counter: Any, privacy: Privacy | None) -> None:
    """Continues the run of the state with this step counter, if it is private or was restored.

    Raises:
      ValueError: a step with this ``privacy`` would void the run's guarantee.
    """
    was_private = adds_noise(_privacy_by_counter.get(id(counter)))
    if was_private and not adds_noise(privacy) and int(counter) > 0:
        refuse_without_noise(caller, "this state")
    if continue_run := _continue_by_counter.get(id(counter)):
        continue_run(caller, privacy)


def find_privacy(tree: PyTree) -> Privacy | None:
    """Returns the privacy of a state in ``tree``, which may be from ``init_state.abstract``."""
    for leaf in jax.tree.leaves(tree):
        abstract_privacy = getattr(getattr(leaf, "train_step", None), "privacy", None)
        if privacy := _privacy_by_counter.get(id(leaf), abstract_privacy):
            return privacy
    return None


def _remember[Value](table: dict[int, Value], counter: Any, value: Value) -> None:
    if isinstance(counter, jax.Array):
        table[id(counter)] = value
        weakref.finalize(counter, table.pop, id(counter), None)
