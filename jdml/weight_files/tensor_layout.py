"""Describes how a model parameter is stored in the tensors of a PyTorch-style checkpoint.

PyTorch's linear layers store ``[out, in]`` and merge the dims of heads, while a kernel here is
``[in, heads, head_dim]``. A parameter is therefore a reshaped and transposed tensor, or a part of
one, so that each slice of a parameter is also a slice of the tensor. For example::

    Stored("q_proj.weight", dims=((heads, head_dim), embed), order=(2, 0, 1))

describes a tensor ``[heads * head_dim, embed]`` that is reshaped to ``[heads, head_dim, embed]``
and then transposed to the kernel ``[embed, heads, head_dim]``.
"""

import dataclasses
import functools
import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np

Path = tuple[str, ...]
Dim = int | tuple[int, ...]
"""The size of a tensor's dim; a tuple for one that merges several."""


@dataclass(frozen=True)
class Stored:
    """The name and layout of the checkpoint tensor, or tensors, that store one parameter.

    Attributes:
      name: name of the tensor. With ``{layer}`` or ``{expert}`` in the name there is a tensor for
        each layer or expert, and the parameter stacks them along its leading dims.
      dims: sizes of the tensor's dims.
      order: for each non-stacked dim of the parameter, the corresponding dim in ``split``; () if no
        transpose is needed.
      part: ``(dim, index)`` if the tensor fuses several parameters along a dim of ``split``.
      rows: ``(start, total)`` if ``dims`` only describes consecutive rows of a tensor with
        ``total`` rows (see :func:`side_by_side`).
      layers: the indices of the layers that have the parameter; () outside the layers.
      num_experts: the number of experts in each of these layers.
      is_wide: whether published 16-bit checkpoints keep this tensor in float32.
    """

    name: str
    dims: tuple[Dim, ...]
    order: tuple[int, ...] = ()
    part: tuple[int, int] | None = None
    rows: tuple[int, int] | None = None
    layers: tuple[int, ...] = ()
    num_experts: int = 0
    is_wide: bool = False

    @property
    def shape(self) -> tuple[int, ...]:
        """Shape of the whole tensor."""
        shape = tuple(math.prod(sizes_of(dim)) for dim in self.dims)
        return shape if self.rows is None else (self.rows[1], *shape[1:])

    @functools.cached_property
    def split(self) -> tuple[int, ...]:
        """``dims`` with all merged dims separated."""
        return tuple(x for dim in self.dims for x in sizes_of(dim))

    @property
    def places(self) -> tuple[int, ...]:
        """For each non-stacked dim of the parameter, its dim in ``split``; see ``order``."""
        own = (n for n in range(len(self.split)) if self.part is None or n != self.part[0])
        return self.order or tuple(own)

    @property
    def is_transposed(self) -> bool:
        """Whether the parameter has the dims of ``split`` in another order."""
        return list(self.order) != sorted(self.order)

    @property
    def stacked(self) -> tuple[int, ...]:
        """Sizes of the parameter's leading dims, for layers and experts."""
        sizes = {"{layer}": len(self.layers), "{expert}": self.num_experts}
        return tuple(size for field, size in sizes.items() if field in self.name)

    @property
    def names(self) -> dict[tuple[int, ...], str]:
        """The names of all its tensors, by their indices in the dims of ``stacked``."""
        return {place: self.name_at(place) for place in np.ndindex(self.stacked)}

    def name_at(self, place: tuple[int, ...]) -> str:
        """Returns the tensor name at an index into the stacked (layer, expert) dims."""
        if not place:
            return self.name
        return self.name.format(layer=self.layers[place[0]], expert=place[-1])

    def view(self, tensor: np.ndarray) -> np.ndarray:
        """The parameter as a view of the whole tensor, which must be contiguous to write to it."""
        if self.rows is not None:
            tensor = tensor[self.rows[0] : self.rows[0] + math.prod(sizes_of(self.dims[0]))]
        tensor, order = tensor.reshape(self.split), self.places
        if self.part is None:
            return tensor.transpose(order)
        return tensor.transpose(self.part[0], *order)[self.part[1]]


Tensors = dict[Path, Stored]
"""Maps each parameter's path to its layout in the checkpoint."""


def at_path(model: Any, path: Path) -> Any:
    """The layer or parameter of a decoder that has this path."""
    return functools.reduce(getattr, path, model)


def sizes_of(dim: Dim) -> tuple[int, ...]:
    """The sizes that a dim merges."""
    return dim if isinstance(dim, tuple) else (dim,)


def linear(path: Path, name: str, inputs: Dim, outputs: Dim, bias: bool = False) -> Tensors:
    """Maps the ``Dense`` layer at ``path`` to the ``torch.nn.Linear`` called ``name``."""
    num_outputs, num_dims = len(sizes_of(outputs)), len(sizes_of(outputs) + sizes_of(inputs))
    order = (*range(num_outputs, num_dims), *range(num_outputs))
    found = {(*path, "kernel"): Stored(f"{name}.weight", (outputs, inputs), order)}
    return found | ({(*path, "bias"): Stored(f"{name}.bias", (outputs,))} if bias else {})


def norm(path: Path, name: str, size: Dim) -> Tensors:
    """Maps the scale of the norm at ``path`` to the weight of the module called ``name``."""
    return {(*path, "scale"): Stored(f"{name}.weight", (size,))}


def side_by_side(tensors: Mapping[Path, Stored], name: str, *paths: Path) -> Tensors:
    """Returns a layout in which ``paths`` are concatenated along dim 0 into the tensor ``name``."""
    found, start = dict(tensors), 0
    total = sum(tensors[path].shape[0] for path in paths)
    for path in paths:
        found[path] = dataclasses.replace(tensors[path], name=name, rows=(start, total))
        start += tensors[path].shape[0]
    return found
