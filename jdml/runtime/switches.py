"""Reads the environment variables that turn a behavior of jdml on or off."""

import os

_ON = ("1", "true", "yes", "on")
_OFF = ("0", "false", "no", "off")


def is_switched_on(variable: str, default: bool = True) -> bool:
    """Returns a variable's value as a bool, or ``default`` if it is unset or empty."""
    value = os.environ.get(variable)
    if not value:
        return default
    if value.lower() not in _ON + _OFF:
        raise ValueError(f"{variable}={value}: expected 1 (on) or 0 (off).")
    return value.lower() in _ON


def wants_traceback() -> bool:
    """Reads ``JDML_TRACEBACK``. It accepts any value, because another error is being reported."""
    return os.environ.get("JDML_TRACEBACK", "").lower() not in ("", *_OFF)
