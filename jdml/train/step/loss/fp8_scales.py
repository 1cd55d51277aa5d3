"""The scales of Linen's fp8 layers, whose new values the backward pass returns as their gradients.

``flax.training.train_state.TrainState`` overwrites them with these, and so does a step.
"""

from typing import Any

import jax
from flax.linen.fp8_ops import OVERWRITE_WITH_GRADIENT

from jdml._typing import PyTree
from jdml.sharding.paths import leaves_with_paths, path_str


def get_fp8_scales(model_state: PyTree) -> dict[str, Any]:
    """The scales and their histories in a model's state, by their paths."""
    named = leaves_with_paths(model_state)
    return {path: x for path, x in named if OVERWRITE_WITH_GRADIENT in path.split("/")}


def with_fp8_scales(model_state: PyTree, scales: dict[str, Any]) -> PyTree:
    """The state with other values of its scales."""
    if not scales:
        return model_state
    return jax.tree.map_with_path(lambda path, x: scales.get(path_str(path), x), model_state)
