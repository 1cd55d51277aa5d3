"""Presents a source and a model so that their tensors and arrays can be paired one to one.

In such a *view*, each layer of a stacked array is an array, and the parts that the other side has
fused are one tensor. ``stacks`` and ``fusions`` make the guesses.
"""

import collections
import dataclasses
import functools
import itertools
import re
from collections.abc import Collection, Iterator, Mapping, Sequence

from jdml.weights.grouping import find_parts, insert_numbers, remove_numbers
from jdml.weights.proposal.fusions import PartGroup, find_fused_type, guess_groups
from jdml.weights.proposal.layouts import find_matching_orders
from jdml.weights.proposal.modules import TensorType, TensorTypes, has_role
from jdml.weights.proposal.pairing import TensorPair
from jdml.weights.proposal.patterns import escape_pattern
from jdml.weights.proposal.stacks import (
    GuessedStack,
    find_varying_numbers,
    guess_stacks,
    remove_dim,
)
from jdml.weights.translation import TensorTranslation


@dataclasses.dataclass(frozen=True)
class View:
    """The tensors and arrays to pair.

    Attributes:
      source, model: Their types.
      renamed: The name that the user's ``rename`` gives each tensor.
      arrays: The model's real arrays behind each of its names here.
      stack: The dim for each pattern of ``stack``.
      layer_numbers: The source's numbers for the layers of each stacked array.
      joined, cut: The groups of the source and of the model, by their fused names.
    """

    source: TensorTypes
    model: TensorTypes
    renamed: Mapping[str, str | None]
    arrays: Mapping[str, Sequence[str]]
    stack: Mapping[str, int] = dataclasses.field(default_factory=dict)
    layer_numbers: Mapping[str, tuple[int, ...]] = dataclasses.field(default_factory=dict)
    joined: Mapping[str, PartGroup] = dataclasses.field(default_factory=dict)
    cut: Mapping[str, PartGroup] = dataclasses.field(default_factory=dict)

    def list_stacks(self) -> Iterator[tuple[list[str], list[str]]]:
        """Yields the tensors and arrays that have the same layer numbers, the most layers first."""
        by_numbers = collections.defaultdict(list)
        for name, (array, *_) in self.arrays.items():
            if array in self.layer_numbers:
                by_numbers[self.layer_numbers[array]].append(name)
        varying = find_varying_numbers(self.source) if by_numbers else {}
        for numbers in sorted(by_numbers, key=len, reverse=True):
            yield [old for old, own in varying.items() if own[0] in numbers], by_numbers[numbers]

    def keep_whole_arrays(self, pairs: Sequence[TensorPair]) -> list[TensorPair]:
        """Returns the pairs without those of an array that they fill only in part."""
        paired = {pair.model_name for pair in pairs}
        partial = {x for name in self.arrays.keys() - paired for x in self.arrays[name]}
        return [pair for pair in pairs if partial.isdisjoint(self.arrays[pair.model_name])]

    def get_split(self, pair: TensorPair) -> dict[str, Sequence[str]]:
        """Returns the entry of ``split`` that a pair needs, if any."""
        if group := self.cut.get(pair.model_name):
            return {group.word: group.words}
        if (group := self.joined.get(pair.source_name)) is None:
            return {}
        if group.name == pair.model_name:  # the user's entry
            return {group.word: group.words}
        array = self.arrays[pair.model_name][0]
        keys = re.split("[./]", array)
        key = keys[-2] if has_role(array) and len(keys) > 1 else keys[-1]
        return {escape_pattern(key): [f"{key}_{word}" for word in group.words]}

    def get_real_pairs(self, pair: TensorPair) -> list[TensorPair]:
        """Returns a pair for each real tensor, with the name that ``rename`` must give it."""
        if pair.source_name not in self.joined:
            return [pair]
        fused = find_parts(self.get_split(pair), pair.model_name)
        assert fused is not None
        names = zip(self.joined[pair.source_name].parts, fused.parts, strict=True)
        return [pair._replace(source_name=old, model_name=new) for old, new in names]


def list_views(
    source: TensorTypes,
    model: TensorTypes,
    renamed: Mapping[str, str | None],
    given: TensorTranslation,
) -> Iterator[View]:
    """Yields the views to try, the simplest first."""
    plain = View(source, model, renamed, {name: [name] for name in model})
    for view in itertools.chain([plain], _list_stacked_views(plain, given)):
        yield view
        fused = _fuse(view, given)
        if fused.joined or fused.cut:
            yield fused


def _list_stacked_views(plain: View, given: TensorTranslation) -> Iterator[View]:
    """Yields views that take apart the layers, the layers and experts, or only the experts."""
    names = set(filter(None, plain.renamed.values()))
    chosen = {
        (axis.prefix, axis.dim) for name in names for axis in remove_numbers(given.stack, name).axes
    }
    for levels in ((0, 1), (1,)):
        layers = {name: array for name, array in plain.model.items() if name not in names}
        found: list[GuessedStack] = []
        for level in levels:
            outer = [stack.axis.prefix for stack in found]
            stacks = guess_stacks(plain.source, layers, level, outer, chosen)
            if not stacks:
                break
            for stack in stacks:
                layers |= {name: remove_dim(layers[name], stack.axis.dim) for name in stack.names}
            found += stacks
            yield _unstack(plain, found, layers)


def _unstack(plain: View, stacks: Sequence[GuessedStack], layers: TensorTypes) -> View:
    stacks_by_array = collections.defaultdict(list)
    for stack in stacks:
        for name in stack.names:
            stacks_by_array[name].append(stack)
    model, arrays, dims = {}, {}, dict[str, int]()
    for array, array_type in plain.model.items():
        own = stacks_by_array.get(array, [])
        axes = [stack.axis for stack in own]
        for numbers in itertools.product(*(stack.numbers for stack in own)):
            name = insert_numbers(array, axes, numbers)
            model[name] = layers.get(array, array_type)
            arrays[name] = [array]
        remaining_dims = list(range(len(array_type.shape)))
        for level, axis in enumerate(axes):
            # Patterns see the numbers of the outer stack, and those of unstacked layers.
            numbered = insert_numbers(axis.prefix, axes[:level], [0] * level)
            pattern = re.sub(r"(?<=[./])\d+(?=[./])", r"\\d+", escape_pattern(numbered))
            dim = remaining_dims.pop(axis.dim)
            dims[f"^{pattern}"] = dim if axis.dim >= 0 else dim - len(array_type.shape)
    layer_numbers = {
        name: tuple(stack.numbers) for stack in stacks if stack.level == 0 for name in stack.names
    }
    return View(plain.source, model, plain.renamed, arrays, dims, layer_numbers)


def _fuse(view: View, given: TensorTranslation) -> View:
    source_types, model_types = set(view.source.values()), set(view.model.values())

    @functools.cache
    def fits_model(fused: TensorType) -> bool:
        return any(find_matching_orders(fused, array, "") for array in model_types)

    @functools.cache
    def fits_source(fused: TensorType) -> bool:
        return any(find_matching_orders(tensor, fused, "") for tensor in source_types)

    olds = {view.renamed[old]: old for old in view.source}
    source, renamed, joined = dict(view.source), dict(view.renamed), {}
    given_groups = [
        group._replace(parts=[olds[part] for part in group.parts])
        for group in _list_given_groups(view.model, olds.keys(), given)
    ]
    for group in (*given_groups, *guess_groups(view.source, view.model)):
        if source.keys() >= set(group.parts) and (
            fused := find_fused_type(group, source, fits_model)
        ):
            for part in group.parts:
                del source[part]
            source[group.name] = fused
            renamed[group.name] = group.name
            joined[group.name] = group

    model, arrays, cut = dict(view.model), dict(view.arrays), {}
    given_groups = list(_list_given_groups(list(filter(None, olds)), view.model.keys(), given))
    for group in (*given_groups, *guess_groups(view.model, view.source)):
        if model.keys() >= set(group.parts) and (
            fused := find_fused_type(group, model, fits_source)
        ):
            for part in group.parts:
                del model[part]
            model[group.name] = fused
            arrays[group.name] = [array for part in group.parts for array in arrays.pop(part)]
            cut[group.name] = group
    return dataclasses.replace(
        view, source=source, model=model, renamed=renamed, arrays=arrays, joined=joined, cut=cut
    )


def _list_given_groups(
    names: Collection[str], others: Collection[str | None], given: TensorTranslation
) -> Iterator[PartGroup]:
    """Yields the groups of the user's ``split`` that have these fused names."""
    for name in names:
        fused = find_parts(given.split, name)
        if given.split and fused and name not in others and all(x in others for x in fused.parts):
            yield PartGroup(name, fused.parts, fused.pattern, given.split[fused.pattern])
