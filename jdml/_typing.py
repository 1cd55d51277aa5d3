"""Type aliases that all parts of the library share."""

from collections.abc import Callable, Mapping
from typing import Any, Literal

PyTree = Any
"""Nested containers of arrays, as ``jax.tree`` maps over them."""
Metrics = dict[str, Any]
"""The arrays that a loss or a step reports, by name."""

# Options that both entry points take.
MeshSizes = Mapping[str, int | Literal["auto"]]
Precision = Literal["bfloat16", "float16", "float8"]
Remat = Literal["auto", "none", "dots", "attention", "full"]
FrozenSelector = str | Callable[[str], bool]
"""A regular expression that is searched for in a parameter's path (``"layers/mlp/up/kernel"``), or
a function of the path."""
