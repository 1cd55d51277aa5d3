"""Checks that what was parsed from a store has the annotated types.

An island uses the others' numbers long after it has read them. Without this check, one damaged
object would end all islands with a ``TypeError`` that does not name it.
"""

import functools
import math
import types
import typing
from collections.abc import Mapping
from typing import Any, Literal, TypedDict

from jdml.islands.encoding.rules import Rule

MAX_WEIGHTS = 2**42
"""The size of a job's model; reading ``run.json`` takes time in proportion to it."""


class _Spec(TypedDict):
    """The fields of ``run.json`` that every reader needs."""

    leaves: list[tuple[str, list[int], Any]]
    rule: dict[str, Any]
    part_bytes: int
    object_size: int
    num_steps: int
    every: int | Literal["auto"]
    creator: str
    time: float
    digest: str


def check_spec(spec: dict[str, Any]) -> None:
    """Raises ``ValueError``, ``KeyError`` or ``TypeError`` for a damaged ``run.json``."""
    for name, annotation in _annotations(_Spec).items():
        if not _has_type(spec[name], annotation):
            raise ValueError(f"{name} has a wrong type")
    Rule(**spec["rule"])  # checks its fields
    for name in ("part_bytes", "object_size", "every"):
        if spec[name] != "auto" and spec[name] < 1:
            raise ValueError(f"{name} is not positive")
    shapes = [shape for _, shape, _ in spec["leaves"]]
    if any(len(shape) > 64 or min(shape, default=0) < 0 for shape in shapes):
        raise ValueError("a leaf has an impossible shape")
    if sum(map(math.prod, shapes)) > MAX_WEIGHTS:
        raise ValueError(f"the model has more than {MAX_WEIGHTS:,} weights")


def check_fields(value: Any) -> None:
    """Raises ``ValueError`` if a field of a dataclass instance lacks its annotated type."""
    kind: type = type(value)
    for name, annotation in _annotations(kind).items():
        if not _has_type(getattr(value, name), annotation):
            raise ValueError(f"{name} has a wrong type")


def _has_type(value: Any, annotation: Any) -> bool:
    """Checks a type as far as JSON keeps it: lists stand for tuples, and 2.0 for an integer."""
    if annotation in (int, float):
        if isinstance(value, float) and annotation is float:
            return True
        return isinstance(value, int | float) and abs(value) < 2**63
    if annotation is Any:
        return True
    origin, arguments = typing.get_origin(annotation), typing.get_args(annotation)
    if origin is None:
        return _is_instance(value, annotation)
    if origin is Literal:
        return value in arguments
    if origin in (typing.Union, types.UnionType):
        return any(_has_type(value, choice) for choice in arguments)
    if issubclass(origin, Mapping):
        return isinstance(value, dict) and all(_has_type(x, arguments[1]) for x in value.values())
    if not isinstance(value, list | tuple):
        return False
    if origin is tuple and ... not in arguments:
        return len(value) == len(arguments) and all(map(_has_type, value, arguments))
    return all(_has_type(item, arguments[0]) for item in value)


def _is_instance(value: Any, cls: type) -> bool:
    fields = _annotations(cls).items()
    if typing.is_typeddict(cls):
        return isinstance(value, dict) and all(
            _has_type(value[name], annotation) for name, annotation in fields if name in value
        )
    return isinstance(value, cls) and all(
        _has_type(getattr(value, name), annotation) for name, annotation in fields
    )


@functools.cache
def _annotations(cls: type) -> dict[str, Any]:
    return typing.get_type_hints(cls)
