"""Finds the tensors that ``stack`` and ``split`` assign to an array, and checks that they fit.

The result is an ``Assembly``; see ``jdml.weights.assembly`` for the terms. A *group* is the set of
tensors whose names are equal once ``stack`` has removed their numbers.
"""

import itertools
import math
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple, NoReturn

import numpy as np

from jdml._checks import abridged
from jdml.tracing.constant_folding import resize_dim
from jdml.weight_files.tensor_layout import Stored
from jdml.weights.assembly import Assembly, Fusion, LayerIndex, Piece, without_dims
from jdml.weights.grouping import FusedName, StackedAxis, find_parts, insert_numbers, remove_numbers
from jdml.weights.loading.source import TensorInfo
from jdml.weights.translation import TensorTranslation, find_stored_layout, selects

Shape = tuple[int, ...]


class _Group(NamedTuple):
    """The name without numbers, the stacked axes, and the tensor for each tuple of numbers."""

    name: str
    axes: tuple[StackedAxis, ...]
    pieces: dict[tuple[int, ...], Piece]


class _Origin(NamedTuple):
    """The groups from which an array is made, and the entry of ``split`` that applies, if any."""

    groups: tuple[str, ...]
    fused: FusedName | None = None


class Assembler:
    """Relates a model's arrays to the tensors that ``stack`` and ``split`` assign to them.

    Args:
      tensors: The source's tensors.
      source_names: Maps their names after ``rename`` to their names in the source.
      shapes: The shapes of the model's arrays, under each of their names.
      translation: The user's options.

    Attributes:
      numbers: The source's numbers along each axis of the arrays that have been assembled.
    """

    def __init__(
        self,
        tensors: Mapping[str, TensorInfo],
        source_names: Mapping[str, str],
        shapes: Mapping[str, Shape],
        translation: TensorTranslation,
    ) -> None:
        self._tensors, self._shapes, self._translation = tensors, shapes, translation
        self._groups: dict[str, _Group] = {}
        self._origins: dict[str, _Origin] = {}
        self.numbers: dict[StackedAxis, list[list[int]]] = {}
        if not (translation.stack or translation.split):
            return
        for name, old in source_names.items():
            if name not in shapes:
                self._add_to_groups(Piece(old, name))
        for name in shapes.keys() - source_names.keys():
            fused = find_parts(translation.split, name)
            if name in self._groups:
                self._origins[name] = _Origin((name,))
            elif fused and not self._groups.keys().isdisjoint(fused.parts):
                self._origins[name] = _Origin(fused.parts, fused)
        for name in self._groups:
            if name not in shapes and (fused := find_parts(translation.split, name)):
                for part in shapes.keys() & fused.parts - source_names.keys():
                    self._origins.setdefault(part, _Origin((name,), fused))

    def __contains__(self, name: str) -> bool:
        """Checks whether ``stack`` or ``split`` assigns tensors to the array of this name."""
        return name in self._origins and any(self.list_pieces(name))

    def list_pieces(self, name: str) -> Iterator[Piece]:
        """Yields the tensors that are assigned to an array, whether or not they fit."""
        for group in self._origins[name].groups:
            if group in self._groups:
                yield from self._get_group(group, name).pieces.values()

    def check_numbers_follow(self, names: Sequence[str]) -> None:
        """Raises ``ValueError`` if a pattern of ``stack`` finds no number in these names."""
        stack = self._translation.stack
        for pattern in [stack] if isinstance(stack, str) else stack or ():
            if not any(remove_numbers(pattern, name).axes for name in names):
                example = next((name for name in names if selects(pattern, [name])), names[0])
                self._refuse(
                    f"no number follows stack={pattern!r} in the names after rename=, such as "
                    f"{example!r}; keep each layer's number, as in 'layers/0/kernel'."
                )

    def check_splits_apply(self) -> None:
        """Raises ``ValueError`` for an entry of ``split`` that has no effect."""
        applied = {origin.fused.pattern for origin in self._origins.values() if origin.fused}
        for pattern in self._translation.split or ():
            if pattern not in applied:
                self._refuse(
                    f"split={pattern!r} has no effect; it must match a fused name of the source or "
                    "the model, and give the names that the other has for the parts."
                )

    def assemble(self, name: str) -> Assembly | str:
        """Returns how an array is made, or why the layout of its tensors does not fit.

        Raises:
          ValueError: layers or parts are missing, or their sizes do not add up.
        """
        group_names, fused = self._origins[name]
        groups = [self._get_group(group, name) for group in group_names]
        if len({group.axes for group in groups}) > 1:
            self._refuse(f"stack= numbers the parts of {name} in different ways.")
        dims = self._get_stacked_dims(groups[0], name)
        ordered = [self._order_layers(group, name) for group in groups]
        layers = {index: tuple(pieces[index] for pieces in ordered) for index in ordered[0]}
        shapes = [self._get_common_shape(group) for group in groups]
        names = [name, *(piece.name for pieces in layers.values() for piece in pieces)]
        wanted = without_dims(self._shapes[name], dims)
        if fused is None:
            if stored := self._find_layout(names, shapes[0], wanted):
                return Assembly(layers, dims, stored)
        elif len(groups) > 1:
            if joined := self._join(names, shapes, wanted, fused):
                return Assembly(layers, dims, *joined)
        elif cut := self._cut(names, groups[0], shapes[0], fused):
            return Assembly(layers, dims, *cut, fused.parts.index(name))
        first = next(iter(layers.values()))
        found = " + ".join(f"{piece.old} {list(self._tensors[piece.old].shape)}" for piece in first)
        return f"{name} is {list(wanted)}{' per layer' if dims else ''}, from {found}"

    def _add_to_groups(self, piece: Piece) -> None:
        # The model may have this number in its own names, so the tensor is also a group by itself.
        self._groups.setdefault(piece.name, _Group(piece.name, (), {(): piece}))
        name, axes, numbers = remove_numbers(self._translation.stack, piece.name)
        if not axes:
            return
        group = self._groups.setdefault(name, _Group(name, axes, {}))
        if group.axes != axes or numbers in group.pieces:
            other = group.pieces.get(numbers) or next(iter(group.pieces.values()))
            self._refuse(
                f"both {other.old} and {piece.old} fill the same part of {name}; let rename= keep "
                "them apart."
            )
        group.pieces[numbers] = piece

    def _get_group(self, group_name: str, name: str) -> _Group:
        """Returns a group without its skipped tensors, such as the layers that a model lacks."""
        if group_name not in self._groups:
            self._refuse(
                f"split= joins {abridged(self._origins[name].groups, 4)} into {name}, but the "
                f"source has no {group_name} after rename=."
            )
        group, skips = self._groups[group_name], self._translation.skips
        kept = {key: piece for key, piece in group.pieces.items() if not skips([piece.name])}
        # An export writes a skipped array all the same.
        return group if skips([name]) and not kept else group._replace(pieces=kept)

    def _get_stacked_dims(self, group: _Group, name: str) -> tuple[int, ...]:
        ndim = len(self._shapes[name])
        dims = tuple(axis.dim % ndim for axis in group.axes if -ndim <= axis.dim < ndim)
        if len(set(dims)) < len(group.axes):
            self._refuse(
                f"stack= gives {name} {list(self._shapes[name])} the stacked dims "
                f"{[axis.dim for axis in group.axes]}; expected distinct dims of that array."
            )
        return dims

    def _order_layers(self, group: _Group, name: str) -> dict[LayerIndex, Piece]:
        """Returns the tensor for each index of the stacked dims, in the order of their numbers."""
        along_axes = [self._get_numbers(group, n, name) for n in range(len(group.axes))]
        layers = {}
        indices = np.ndindex(*map(len, along_axes))
        for index, numbers in zip(indices, itertools.product(*along_axes), strict=True):
            if numbers not in group.pieces:
                self._refuse(
                    f"{name} needs {insert_numbers(group.name, group.axes, numbers)}, but the "
                    "source has no such tensor after rename= and skip=. A stacked or fused array "
                    "is loaded whole."
                )
            layers[index] = group.pieces[numbers]
        return layers

    def _get_numbers(self, group: _Group, position: int, name: str) -> list[int]:
        """Returns the numbers that an axis needs, even if the group lacks some of them."""
        axis, shape = group.axes[position], self._shapes[name]
        size = shape[axis.dim]
        found = sorted({numbers[position] for numbers in group.pieces})
        fitting_dims = [dim for dim, other in enumerate(shape) if other == len(found)]
        if len(found) > size or (len(found) < size and fitting_dims and axis not in self.numbers):
            remedy = (
                "skip= the layers that the model lacks" if len(found) > size else "add the rest"
            )
            if fitting_dims:
                remedy += (
                    f", or give their dim, as in stack={{{axis.pattern!r}: {fitting_dims[0]}}}"
                )
            self._refuse(
                f"the source has {len(found)} layers for {name}, numbered {found[0]} to "
                f"{found[-1]}, but dim {axis.dim} of {list(shape)} has {size}; {remedy}."
            )
        # Arrays side by side have the same layers, or none in common, as when two kinds alternate.
        for numbers in self.numbers.get(axis, ()):
            if len(numbers) == size and not set(numbers).isdisjoint(found):
                return numbers
        if len(found) == size and len(set(np.diff(found))) <= 1:
            self.numbers.setdefault(axis, []).append(found)
            return found
        start = found[0] if max(found, default=0) >= size else 0
        return list(range(start, start + size))

    def _get_common_shape(self, group: _Group) -> Shape:
        first, *others = (piece.old for piece in group.pieces.values())
        shape = self._tensors[first].shape
        for other in others:
            if self._tensors[other].shape != shape:
                self._refuse(
                    f"{first} {list(shape)} and {other} {list(self._tensors[other].shape)} cannot "
                    "be stacked, because their shapes differ."
                )
        return shape

    def _find_layout(self, names: Sequence[str], shape: Shape, wanted: Shape) -> Stored | None:
        """Returns the layout of a layer. Patterns may select the array, or its tensors."""
        translation = self._translation
        name = next(filter(translation.specifies_order, names), names[0])
        order = translation.get_order(name, len(shape))
        return find_stored_layout(name, shape, order, wanted, selects(translation.reshape, names))

    def _join(
        self, names: Sequence[str], shapes: Sequence[Shape], wanted: Shape, fused: FusedName
    ) -> tuple[Stored, Fusion] | None:
        """Concatenates the tensors along the dim that gives the array's shape."""
        self._check_total(names[0], wanted, fused, shapes)
        found = []
        for dim in range(len(shapes[0])):
            if len({(len(shape), without_dims(shape, [dim])) for shape in shapes}) > 1:
                continue
            sizes = tuple(shape[dim] for shape in shapes)
            if stored := self._find_layout(names, resize_dim(shapes[0], dim, sum(sizes)), wanted):
                found.append((stored, Fusion(dim, sizes, fused.num_groups)))
        if not found:
            return None
        # Square kernels fit [in, 3, out] in two ways. It is the outputs that are fused.
        stored, fusion = found[0]
        if stored.places[0] == 0:  # not transposed, so the outputs come last
            stored, fusion = found[-1]
        self._check_groups(names[0], fused, fusion)
        return stored, fusion

    def _cut(
        self, names: Sequence[str], group: _Group, shape: Shape, fused: FusedName
    ) -> tuple[Stored, Fusion] | None:
        """Cuts the tensor along the dim that gives the shapes of all its parts in the model."""
        wanted = {}
        for part in fused.parts:
            if part not in self._shapes:
                self._refuse(
                    f"split= cuts {group.name} into {abridged(fused.parts, 4)}, but the model has "
                    f"no {part}."
                )
            if self._origins.get(part) != _Origin((group.name,), fused):
                self._refuse(
                    f"both {group.name} and another tensor fill {part}; let rename= return None "
                    "for one of them."
                )
            wanted[part] = without_dims(self._shapes[part], self._get_stacked_dims(group, part))
        self._check_total(group.name, shape, fused, list(wanted.values()))
        for dim, size in enumerate(shape):
            sizes = [math.prod(x) * size // max(math.prod(shape), 1) for x in wanted.values()]
            layouts = {
                part: self._find_layout([part, *names[1:]], resize_dim(shape, dim, n), wanted[part])
                for part, n in zip(fused.parts, sizes, strict=True)
            }
            if (stored := layouts[names[0]]) and all(layouts.values()):
                fusion = Fusion(dim, tuple(sizes), fused.num_groups)
                self._check_groups(group.name, fused, fusion)
                return stored, fusion
        return None

    def _check_total(
        self, name: str, shape: Shape, fused: FusedName, parts: Sequence[Shape]
    ) -> None:
        if sum(map(math.prod, parts)) != math.prod(shape):
            listed = (f"{x} {list(y)}" for x, y in zip(fused.parts, parts, strict=True))
            self._refuse(
                f"split= cannot divide {name} {list(shape)} into {', '.join(listed)}; their sizes "
                "do not add up."
            )

    def _check_groups(self, name: str, fused: FusedName, fusion: Fusion) -> None:
        if any(size % fusion.num_groups for size in fusion.sizes):
            self._refuse(
                f"split={fused.pattern!r} repeats its parts {fusion.num_groups} times, which does "
                f"not divide their sizes {list(fusion.sizes)} in {name}."
            )

    def _refuse(self, message: str) -> NoReturn:
        raise ValueError(f"{self._translation.caller}: {message}")
