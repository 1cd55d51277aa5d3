"""Finds kernels that have the right shape for the model, but probably the wrong layout.

Shape checks miss two mistakes in loading or exporting PyTorch weights: a square kernel that the
user's ``transpose=`` patterns leave out, and an ``nnx.ConvTranspose`` that was created without
``transpose_kernel=True``. ``TensorMatch`` calls this module to warn of both.
"""

from collections.abc import Mapping
from typing import Any

from flax import nnx

from jdml._checks import abridged
from jdml.weights.loading.source import TensorRequest
from jdml.weights.translation import TensorTranslation, is_square


def find_layout_warnings(
    requests: Mapping[str, TensorRequest], translation: TensorTranslation, model: Any
) -> list[str]:
    """Returns the warning messages. ``requests`` is keyed by the weights' names in the model."""
    transposed = {name for name, x in requests.items() if _is_transposed(x)}
    # Check only names that end like a transposed one, which excludes square embedding tables.
    endings, warnings = {_get_last_component(name) for name in transposed}, []
    if square := [
        name
        for name, x in requests.items()
        if _get_last_component(name) in endings
        and is_square(x.stored.shape)
        and not translation.specifies_order(name)
    ]:
        warnings.append(
            f"other kernels are transposed, but these square ones are not: {abridged(square, 3)}. "
            "They fit either way. Add them to transpose=, or confirm their order with "
            "transpose={pattern: (0, 1), ...}."
        )
    # A user who spells out the permutations may also have flipped the kernel already.
    if not isinstance(translation.transpose, Mapping) and (
        unflipped := sorted(transposed & _find_unflipped_kernels(model))
    ):
        warnings.append(
            f"PyTorch's layout is wrong for {abridged(unflipped, 3)}, although the shape fits. "
            "Create that ConvTranspose with transpose_kernel=True."
        )
    return warnings


def _is_transposed(request: TensorRequest) -> bool:
    return list(request.stored.places) != sorted(request.stored.places)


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
