"""Fills in the options that are unset, and remembers why it chose each value.

``jdml train`` and ``jdml finetune`` choose many defaults from the data, model and devices, and
print these choices with their reasons at startup.
"""

import dataclasses
import operator
from collections.abc import Mapping
from typing import Any

from jdml.recipes.job.options import JobOptions
from jdml.recipes.parse.fields import spelled
from jdml.recipes.parse.unset import unset_options

# ``ConfigResolver.keep`` restores these options without reporting them.
_DETAILS = ("holdout_from", "eval_batches", "dtype", "model.dtype", "mesh.model")
_DISPLAY_NAMES = {"schedule.peak": "learning-rate"}


class ConfigResolver[OptionsT: JobOptions]:
    """The options of a run while they are resolved. The first value for an option wins.

    Options are named by their paths, such as ``"schedule.peak"``.

    Attributes:
      reasons: Why each option that has been filled in has its value.
      length_follows_data: Whether ``steps``, though filled in, stands for passes over the data.
    """

    def __init__(self, given: OptionsT) -> None:
        self._options = given
        self._pending: dict[str, Any] = {}  # choices not yet applied to ``_options``
        # An option that another one replaces, as --epochs does --steps, needs no value.
        self._unset = set(unset_options(given)) - given.replaced().keys()
        self.reasons: dict[str, str] = {}
        self.length_follows_data = False

    @property
    def options(self) -> OptionsT:
        """The options with all choices so far."""
        # Choices are applied lazily, because validating the options may send requests to a bucket.
        if self._pending:
            self._options, self._pending = with_values(self._options, self._pending), {}
        return self._options

    def is_unset(self, name: str) -> bool:
        """Whether an option has an effect, and has neither been given nor been filled in."""
        return name in self._unset

    def choose(self, name: str, value: Any, reason: str = "") -> None:
        """Fills in an option if it is unset; without a reason it is not shown."""
        if name in self._unset:
            self._unset.remove(name)
            self._pending[name] = tuple(value) if isinstance(value, list) else value
            if reason and value is not None:
                self.reasons[name] = reason

    def reopen(self, name: str) -> None:
        """Lets another rule choose an option that has been filled in with a reason."""
        if self.reasons.pop(name, None):
            self._unset.add(name)

    def keep(self, values: Mapping[str, Any], reason: str) -> None:
        """Fills in unset options from the recorded values of an existing run."""
        for name, value in values.items():
            is_shown = name not in _DETAILS and (name, value) != ("codec", "auto")
            self.choose(name, value, reason if is_shown else "")

    def lines(self) -> list[str]:
        """Returns messages that list the choices as command-line options, with their reasons."""
        by_reason: dict[str, list[str]] = {}
        for name, reason in self.reasons.items():
            value = operator.attrgetter(name)(self.options)
            by_reason.setdefault(reason, []).append(as_option(name, value))
        rows = [f"  {' '.join(names):30}  {reason}" for reason, names in by_reason.items()]
        return ["Defaults chosen for this run:", *rows] if rows else []


def as_option(name: str, value: Any) -> str:
    """An option with its value, as on a command line."""
    if value is False:
        group, dot, last = spelled(name).rpartition(".")
        return f"--{group}{dot}no-{last}"
    option = f"--{_DISPLAY_NAMES.get(name) or spelled(name)}"
    items = value if isinstance(value, tuple) else [value]
    words = " ".join(f"{x:g}" if isinstance(x, float) else str(x) for x in items)
    return option if value is True else f"{option} {words}"


def with_values(options: Any, values: Mapping[str, Any]) -> Any:
    """Returns a copy of ``options`` with ``values``, which are keyed by dotted paths."""
    changes = {name: value for name, value in values.items() if "." not in name}
    groups: dict[str, dict[str, Any]] = {}
    for name, value in values.items():
        group, _, inner = name.partition(".")
        if inner:
            groups.setdefault(group, {})[inner] = value
    # Replace a group's fields together, because the group validates their combination.
    for group, inner_values in groups.items():
        before = changes.get(group, getattr(options, group))
        changes[group] = dataclasses.replace(before, **inner_values)
    return dataclasses.replace(options, **changes)
