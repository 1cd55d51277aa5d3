"""Contexts that silence a step while it runs for a check, instead of for training."""

import contextlib
import logging
import warnings
from collections.abc import Iterator

import jax


@contextlib.contextmanager
def without_nan_checks() -> Iterator[None]:
    """Turns off ``jax_debug_nans`` and ``jax_debug_infs``."""
    with jax.debug_nans(False), jax.debug_infs(False):
        yield


@contextlib.contextmanager
def without_warnings() -> Iterator[None]:
    """Drops warnings, which the real step has already given or which do not apply to it."""

    def drop(_: logging.LogRecord) -> bool:
        return False

    log = logging.getLogger("jdml.train")
    log.addFilter(drop)
    try:
        with warnings.catch_warnings(action="ignore", category=UserWarning):
            yield
    finally:
        log.removeFilter(drop)
