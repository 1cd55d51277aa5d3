"""Processes and files: finding the other hosts, the watchdog, signals, disks and buckets."""

import importlib
from typing import TYPE_CHECKING, Any

from jdml.runtime.storage import replacing
from jdml.runtime.warning_categories import (
    CheckpointWarning,
    JdmlWarning,
    NoEffectWarning,
    NumericalWarning,
    PerformanceWarning,
    PrivacyWarning,
    ResultWarning,
    WeightsWarning,
)

if TYPE_CHECKING:
    from jdml.runtime.hosts import barrier, initialize

__all__ = [
    "initialize",
    "barrier",
    "replacing",
    # Warning categories
    "JdmlWarning",
    "ResultWarning",
    "NumericalWarning",
    "PerformanceWarning",
    "NoEffectWarning",
    "PrivacyWarning",
    "CheckpointWarning",
    "WeightsWarning",
]


def __getattr__(name: str) -> Any:
    """Imports JAX only when it is needed: commands such as ``jdml launch`` start without it."""
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module("jdml.runtime.hosts"), name)
