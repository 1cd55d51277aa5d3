"""Reads and replaces the scaling factors of Flax Linen's fp8 layers in the model state.

These layers return the new values of their scales as the scales' gradients. Like
``flax.training.train_state.TrainState``, a jdml step overwrites each scale with its gradient.
"""

from typing import Any

from flax.linen.fp8_ops import OVERWRITE_WITH_GRADIENT

from jdml._typing import PyTree
from jdml.sharding.paths import leaves_with_paths, replace_leaves


def get_fp8_scales(model_state: PyTree) -> dict[str, Any]:
    """Returns the fp8 scales and amax histories in the model state, keyed by path."""
    named = leaves_with_paths(model_state)
    return {path: x for path, x in named if OVERWRITE_WITH_GRADIENT in path.split("/")}


def with_fp8_scales(model_state: PyTree, scales: dict[str, Any]) -> PyTree:
    """Returns the model state with the leaves at the paths in ``scales`` replaced."""
    if not scales:
        return model_state
    return replace_leaves(model_state, scales)
