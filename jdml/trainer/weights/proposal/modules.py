"""Groups tensors into modules, and modules into families that differ only in their numbers."""

import collections
import re
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

NUMBER = re.compile(r"\d+")
COLLECTION = re.compile(r"^(params|batch_stats)/")
"""Linen keeps the tensors of one module below several collections."""

_ROLES = {
    **dict.fromkeys(("weight", "kernel", "embedding", "scale", "gamma", "w"), "weight"),
    **dict.fromkeys(("bias", "beta", "offset", "b"), "bias"),
    **dict.fromkeys(("mean", "running_mean", "moving_mean"), "mean"),
    **dict.fromkeys(("var", "running_var", "moving_variance"), "var"),
}


class TensorType(NamedTuple):
    """The shape of a tensor, and whether it holds floats."""

    shape: tuple[int, ...]
    is_float: bool


TensorTypes = Mapping[str, TensorType]
"""The tensors of one side, by name."""


class NameParts(NamedTuple):
    """A name without its collection, such as ``layer.0.norm``, ``.`` and ``weight``."""

    path: str
    separator: str
    ending: str


class TensorModule(NamedTuple):
    """A layer, with the name of its tensor for each role; any other tensor is a module alone."""

    path: str
    tensors: dict[str, str]


ModuleFamily = tuple[TensorModule, ...]
"""Modules that differ only in their first numbers, in the order of these."""


def split_name(name: str) -> NameParts:
    """Splits a name at its last dot or slash."""
    name = COLLECTION.sub("", name)
    cut = max(name.rfind("."), name.rfind("/"))
    return NameParts(name[: max(cut, 0)], name[cut] if cut >= 0 else "", name[cut + 1 :])


def has_role(name: str) -> bool:
    """Whether the name ends like a weight, a bias or a statistic of a standard layer."""
    return split_name(name).ending in _ROLES


def get_template(path: str) -> str:
    """The path with ``#`` for each number."""
    return NUMBER.sub("#", path)


def get_numbers(path: str) -> tuple[int, ...]:
    """The numbers in a path."""
    return tuple(map(int, NUMBER.findall(path)))


def group_into_modules(names: Collection[str]) -> list[TensorModule]:
    """The modules to which the tensors belong."""
    layers: dict[str, dict[str, str]] = {}
    alone = []
    for name in names:
        path, _, ending = split_name(name)
        # In Haiku, b is the bias of w. Elsewhere it may be anything, such as a factor of LoRA.
        is_standard = ending in _ROLES and (ending != "b" or f"{name[:-1]}w" in names)
        if is_standard and _ROLES[ending] not in layers.get(path, ()):
            layers.setdefault(path, {})[_ROLES[ending]] = name
        else:
            alone.append(TensorModule(COLLECTION.sub("", name), {"weight": name}))
    return [TensorModule(*layer) for layer in layers.items()] + alone


def find_families(modules: Sequence[TensorModule]) -> list[ModuleFamily]:
    """All families, also those within larger ones.

    A name does not show which of its numbers count layers. So ``layer.0.fc1`` is in the families
    ``layer.#.fc#`` and ``layer.#.fc1``, and it is a family alone.
    """
    groups = collections.defaultdict(list)
    for index, module in sorted(enumerate(modules), key=lambda x: get_numbers(x[1].path)):
        numbers = get_numbers(module.path)
        for num_folded in range(len(numbers) + 1):
            groups[get_template(module.path), numbers[num_folded:]].append(index)
    distinct = dict.fromkeys(map(tuple, groups.values()))
    return [tuple(modules[index] for index in group) for group in distinct]


def get_numbering(family: ModuleFamily) -> tuple[tuple[int, ...], ...]:
    """For each number that varies in a family, its rank in each member."""
    columns = zip(*(get_numbers(module.path) for module in family), strict=True)
    return tuple(_to_ranks(column) for column in columns if len(set(column)) > 1)


def _to_ranks(values: Sequence[int]) -> tuple[int, ...]:
    rank_of = {value: rank for rank, value in enumerate(sorted(set(values)))}
    return tuple(rank_of[value] for value in values)
