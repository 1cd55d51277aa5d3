"""Recognizes the arrays of a saved training state that are not part of its model."""

import re
from collections.abc import Mapping

import numpy as np

from jdml.weights.loading.source import TensorInfo


def find_training_state(tensors: Mapping[str, TensorInfo]) -> dict[str, str]:
    """Returns ``{name: its subtree}`` for the optimizer's state, its step, and random streams."""
    found = {}
    for name, tensor in tensors.items():
        # TrainState and nnx.Optimizer have these two fields.
        if match := re.match(r"(|.*?/)opt_state(?=/|$)", name):
            found[name] = match[0]
        elif re.search(r"(^|/)step$", name) and not tensor.shape:
            found[name] = name
        # Adam's state may be saved under any name. Its counter tells it from a layer called "mu".
        elif (match := re.match(r"(.*?)/(mu|nu)/", name)) and f"{match[1]}/count" in tensors:
            found[name] = found[f"{match[1]}/count"] = match[1]
        elif tensor.dtype == np.uint32 and (match := re.match(r".*?(rng[^/]*|keys?$)", name)):
            found[name] = match[0]
    return found
