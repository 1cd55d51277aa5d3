"""Where a parameter of the decoder lies in the tensors of a checkpoint.

PyTorch's linear layers store ``[out, in]`` and merge the dims of heads, while a kernel here is
``[in, heads, head_dim]``. A parameter is therefore a reshaped and transposed tensor, or a part of
one, so that each slice of a parameter is also a slice of the tensor.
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
    """The tensor that stores a parameter.

    Attributes:
      name: name of the tensor. With ``{layer}`` or ``{expert}`` in the name there is a tensor for
        each layer or expert, which are the first dims of the parameter.
      dims: sizes of the tensor's dims.
      order: for each further dim of the parameter, the corresponding dim in ``split``; () for the
        same order.
      part: ``(dim, index)`` if the tensor has several parameters along a dim of ``split``.
      rows: ``(start, total)`` if ``dims`` only describes consecutive rows of a tensor with
        ``total`` rows (``side_by_side``).
      layers: the numbers of the layers that have the parameter; () outside the layers.
      num_experts: the number of experts in each of these layers.
      is_wide: whether published files have it in float32 beside tensors of 16 bits.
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

    @property
    def split(self) -> tuple[int, ...]:
        """``dims`` with all merged dims separated."""
        return tuple(x for dim in self.dims for x in sizes_of(dim))

    @property
    def places(self) -> tuple[int, ...]:
        """``order``, with () replaced by the actual order."""
        own = (n for n in range(len(self.split)) if self.part is None or n != self.part[0])
        return self.order or tuple(own)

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
        """The name of the tensor for a layer of its stack, or for an expert of such a layer."""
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
"""For parameters, by their paths, the tensors that store them."""


def at_path(model: Any, path: Path) -> Any:
    """The layer or parameter of a decoder that has this path."""
    return functools.reduce(getattr, path, model)


def sizes_of(dim: Dim) -> tuple[int, ...]:
    """The sizes that a dim merges."""
    return dim if isinstance(dim, tuple) else (dim,)


def linear(path: Path, name: str, inputs: Dim, outputs: Dim, bias: bool = False) -> Tensors:
    """The ``Dense`` at ``path``, as the ``torch.nn.Linear`` called ``name``."""
    num_outputs, num_dims = len(sizes_of(outputs)), len(sizes_of(outputs) + sizes_of(inputs))
    order = (*range(num_outputs, num_dims), *range(num_outputs))
    found = {(*path, "kernel"): Stored(f"{name}.weight", (outputs, inputs), order)}
    return found | ({(*path, "bias"): Stored(f"{name}.bias", (outputs,))} if bias else {})


def norm(path: Path, name: str, size: Dim) -> Tensors:
    """The scale of the norm at ``path``, as the weight of the module called ``name``."""
    return {(*path, "scale"): Stored(f"{name}.weight", (size,))}


def side_by_side(tensors: Mapping[Path, Stored], name: str, *paths: Path) -> Tensors:
    """The same tensors, with those of ``paths`` concatenated along their first dim to ``name``."""
    found, start = dict(tensors), 0
    total = sum(tensors[path].shape[0] for path in paths)
    for path in paths:
        found[path] = dataclasses.replace(tensors[path], name=name, rows=(start, total))
        start += tensors[path].shape[0]
    return found
