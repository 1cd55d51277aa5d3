"""Groups tensor names into modules, and repeated modules into families.

To propose a renaming for a failed ``load``, jdml compares the structure of the weight file with the
structure of the model. ``layer.0.norm.weight`` and ``layer.0.norm.bias`` form the *module*
``layer.0.norm``. A tensor's *role* is the framework-independent meaning of its last name component:
``gamma`` and ``scale`` both have the role ``weight``. Modules that differ only in their numbers,
such as ``layer.0.norm`` and ``layer.1.norm``, form a *family*.
"""

import collections
import re
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

NUMBER = re.compile(r"\d+")
COLLECTION = re.compile(r"^(params|batch_stats)/")
"""The prefix of a Flax Linen collection. One module can have tensors in several collections."""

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
"""The tensors of a weight file or of a model, by name."""


class NameParts(NamedTuple):
    """A split name without its collection, such as ``("layer.0.norm", ".", "weight")``."""

    path: str
    separator: str
    ending: str


class TensorModule(NamedTuple):
    """A layer's path and ``{role: tensor name}``. A tensor without a role is its own module."""

    path: str
    tensors: dict[str, str]


ModuleFamily = tuple[TensorModule, ...]
"""Modules whose paths differ only in their leading numbers, sorted by these numbers."""


def split_name(name: str) -> NameParts:
    """Splits a name at its last dot or slash."""
    name = COLLECTION.sub("", name)
    index = max(name.rfind("."), name.rfind("/"))
    return NameParts(name[: max(index, 0)], name[index] if index >= 0 else "", name[index + 1 :])


def has_role(name: str) -> bool:
    """Checks whether the name ends like a weight, a bias or a statistic of a standard layer."""
    return split_name(name).ending in _ROLES


def get_template(path: str) -> str:
    """Returns the path with each number replaced by ``#``."""
    return NUMBER.sub("#", path)


def get_numbers(path: str) -> tuple[int, ...]:
    """Returns the numbers in a path, from left to right."""
    return tuple(map(int, NUMBER.findall(path)))


def group_into_modules(names: Collection[str]) -> list[TensorModule]:
    """Groups tensor names by the module that they belong to."""
    layers: dict[str, dict[str, str]] = {}
    standalone = []
    for name in names:
        path, _, ending = split_name(name)
        # In Haiku, b is the bias of w. Elsewhere it may be anything, such as a factor of LoRA.
        is_standard = ending in _ROLES and (ending != "b" or f"{name[:-1]}w" in names)
        if is_standard and _ROLES[ending] not in layers.get(path, ()):
            layers.setdefault(path, {})[_ROLES[ending]] = name
        else:
            standalone.append(TensorModule(COLLECTION.sub("", name), {"weight": name}))
    return [TensorModule(*layer) for layer in layers.items()] + standalone


def find_families(modules: Sequence[TensorModule]) -> list[ModuleFamily]:
    """Returns all families, including families that are subsets of larger ones.

    A name does not show which of its numbers count layers. So ``layer.0.fc1`` is in the families
    ``layer.#.fc#`` and ``layer.#.fc1``, and also forms a family by itself.
    """
    groups = collections.defaultdict(list)
    for index, module in sorted(enumerate(modules), key=lambda x: get_numbers(x[1].path)):
        numbers = get_numbers(module.path)
        for num_varying in range(len(numbers) + 1):
            groups[get_template(module.path), numbers[num_varying:]].append(index)
    distinct = dict.fromkeys(map(tuple, groups.values()))
    return [tuple(modules[index] for index in group) for group in distinct]


def get_numbering(family: ModuleFamily) -> tuple[tuple[int, ...], ...]:
    """Returns the rank of each member's number, for each number that varies within the family.

    For example, ``fc1, fc2`` and ``Dense_0, Dense_1`` both give ``((0, 1),)``.
    """
    columns = zip(*(get_numbers(module.path) for module in family), strict=True)
    return tuple(_to_ranks(column) for column in columns if len(set(column)) > 1)


def _to_ranks(values: Sequence[int]) -> tuple[int, ...]:
    rank_of = {value: rank for rank, value in enumerate(sorted(set(values)))}
    return tuple(rank_of[value] for value in values)
