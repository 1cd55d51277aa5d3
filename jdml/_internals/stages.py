"""Lets a subclass of ``jax.stages.Lowered`` or ``Compiled`` stand for an existing instance."""

from typing import Any


def copy_stage(source: Any, target: Any) -> None:
    """Initializes ``target`` from the fields of ``source``; the constructors are private."""
    for name in (*type(source).__slots__, *vars(source)):
        setattr(target, name, getattr(source, name))


def get_argument_type(info: Any) -> Any:
    """Returns the abstract value in a ``jax.stages.ArgInfo``."""
    return info._aval
