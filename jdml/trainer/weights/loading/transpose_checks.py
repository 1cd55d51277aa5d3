"""Finds kernels whose shapes fit, but whose layout is probably wrong."""

from collections.abc import Mapping
from typing import Any

from flax import nnx

from jdml._checks import abridged
from jdml.trainer.weights.loading.source import TensorRequest
from jdml.trainer.weights.translation import TensorTranslation, is_square


def find_layout_warnings(
    requests: Mapping[str, TensorRequest], translation: TensorTranslation, model: Any
) -> list[str]:
    """The texts of warnings; ``requests`` go by the names that ``transpose`` has seen."""
    transposed = {name for name, x in requests.items() if _is_transposed(x)}
    # A square embedding table is no kernel, and the last part of its name shows that.
    endings, doubts = {_get_last_component(name) for name in transposed}, []
    if square := [
        name
        for name, x in requests.items()
        if _get_last_component(name) in endings
        and is_square(x.stored.shape)
        and not translation.specifies_order(name)
    ]:
        doubts.append(
            f"other kernels are transposed, but these square ones are not: {abridged(square, 3)}. "
            "They fit either way. Add them to transpose=, or confirm their order with "
            "transpose={pattern: (0, 1), ...}."
        )
    # Explicit axes may belong to a kernel that the user has flipped.
    if not isinstance(translation.transpose, Mapping) and (
        unflipped := sorted(transposed & _find_unflipped_kernels(model))
    ):
        doubts.append(
            f"PyTorch's layout is wrong for {abridged(unflipped, 3)}, although the shape fits. "
            "Create that ConvTranspose with transpose_kernel=True."
        )
    return doubts


def _is_transposed(request: TensorRequest) -> bool:
    return list(request.stored.places) != sorted(request.stored.places)


def _get_last_component(name: str) -> str:
    return name.rpartition("/")[2]


def _find_unflipped_kernels(model: Any) -> set[str]:
    if not isinstance(model, nnx.Module):
        return set()
    return {
        "/".join(map(str, (*path, "kernel")))
        for path, x in nnx.iter_graph(model)
        if isinstance(x, nnx.ConvTranspose) and not x.transpose_kernel
    }
