"""Finds kernels that have the right shape for the model, but an uncertain layout.

Shape checks miss two mistakes in loading or exporting PyTorch weights: a square kernel that the
user's ``transpose=`` patterns leave out, and an ``nnx.ConvTranspose`` that was created without
``transpose_kernel=True``. ``TensorMatch`` calls this module to refuse both.
"""

from collections.abc import Mapping
from typing import Any

from flax import nnx

from jdml._checks import abridged
from jdml.weight_files.tensor_layout import Stored
from jdml.weights.translation import TensorTranslation, is_square


def check_layouts(
    layouts: Mapping[str, Stored], translation: TensorTranslation, model: Any
) -> None:
    """Raises ``ValueError`` for either mistake. ``layouts`` is keyed by the model's names."""
    transposed = {name for name, x in layouts.items() if x.is_transposed}
    # Check only names that end like a transposed one, which excludes square embedding tables.
    endings = {_get_last_component(name) for name in transposed}
    square = []
    for name, stored in layouts.items():
        is_kernel = _get_last_component(name) in endings
        if is_kernel and is_square(stored.shape) and not translation.specifies_order(name):
            square.append(name)
    if square:
        raise ValueError(
            f"{translation.caller}: other kernels are transposed, but these square ones are not: "
            f"{abridged(square, 3)}. They fit either way. Add them to transpose=, or confirm their "
            "order with transpose={pattern: (0, 1), ...}."
        )
    # A user who spells out the permutations may also have flipped the kernel already.
    unflipped = sorted(transposed & _find_unflipped_kernels(model))
    if unflipped and not isinstance(translation.transpose, Mapping):
        raise ValueError(
            f"{translation.caller}: PyTorch's layout is wrong for {abridged(unflipped, 3)}, "
            "although the shape fits. Create that ConvTranspose with transpose_kernel=True."
        )


def _get_last_component(name: str) -> str:
    return name.rpartition("/")[2]


def _find_unflipped_kernels(model: Any) -> set[str]:
    """Returns the kernel names of all ``ConvTranspose`` layers with ``transpose_kernel=False``."""
    if not isinstance(model, nnx.Module):
        return set()
    return {
        "/".join(map(str, (*path, "kernel")))
        for path, x in nnx.iter_graph(model, graph=True)
        if isinstance(x, nnx.ConvTranspose) and not x.transpose_kernel
    }
