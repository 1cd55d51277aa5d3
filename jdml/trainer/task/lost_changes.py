"""Describes the changes to an NNX model that a training step cannot keep.

A step keeps the values of existing variables. It cannot keep new variables, Python attributes, or
another type of a parameter, because ``nnx.jit`` would have to compile again for these.
``find_effects`` compares snapshots of the model from before and after the loss to find them.
"""

import contextlib
import dataclasses
from collections.abc import Iterator
from typing import Any, Self

import jax
from flax import nnx

from jdml._checks import abridged

Attributes = dict[str, tuple[type, str]]
"""The type of each attribute by path, and the value of a Python number or string as text."""

_MODES = ("deterministic", "use_running_average")
"""The attributes that ``train()`` and ``eval()`` set. Every step begins in the model's own mode."""

_KEEP_ATTRIBUTE = "To keep a value from step to step, create it as an nnx.Variable with the model."
_KEEP_TYPE = "Cast a copy (nnx.clone), or write values of the parameter's type."


@dataclasses.dataclass
class LostChanges:
    """The changes of one call of the loss.

    Attributes:
      attributes: The new type of each attribute that was set, by path.
      retyped: The paths of the parameters that got another dtype or shape.
    """

    attributes: dict[str, type] = dataclasses.field(default_factory=dict)
    retyped: list[str] = dataclasses.field(default_factory=list)

    @classmethod
    def between(cls, before: Attributes, after: Attributes) -> Self:
        """Compares two results of :func:`snapshot_attributes`."""
        return cls({path: new[0] for path, new in after.items() if before.get(path) != new})

    @property
    def paths(self) -> list[str]:
        """The paths of all changes."""
        return [*self.attributes, *self.retyped]

    def describe(self) -> Iterator[str]:
        """Yields warnings on the numbers, variables and types that the trained model will lack."""
        expected = [
            path
            for path, kind in self.attributes.items()
            if kind in (int, float) or issubclass(kind, nnx.Variable)
        ]
        if expected:
            yield (
                f"loss_fn sets {abridged(expected, 3)} of the model, which lasts only for that "
                f"call. {_KEEP_ATTRIBUTE}"
            )
        if self.retyped:
            yield (
                f"loss_fn gives {abridged(self.retyped, 3)} another dtype or shape, which lasts "
                f"only for that call. {_KEEP_TYPE}"
            )

    def make_error(self) -> ValueError:
        """Returns the error for changes on which the next call of the loss depends."""
        if self.attributes:
            change = f"sets {abridged(list(self.attributes), 3)} of the model"
            remedy = _KEEP_ATTRIBUTE
        else:
            change = f"gives {abridged(self.retyped, 3)} another dtype or shape"
            remedy = _KEEP_TYPE
        return ValueError(
            f"Trainer: loss_fn {change}, and its next call depends on that, but a step cannot keep "
            f"this change. {remedy}"
        )


def snapshot_attributes(model: Any) -> Attributes:
    """Returns the variables, arrays, numbers and strings of a model, except sown values."""
    snapshot: Attributes = {}
    for keys, node in nnx.iter_graph(model, graph=True):
        path = "/".join(map(str, keys))
        if isinstance(node, nnx.Variable) and not isinstance(node, nnx.Intermediate):
            snapshot[path] = type(node), ""
        elif isinstance(node, jax.Array):
            snapshot[path] = jax.Array, ""
        elif type(node) in (int, float, bool, str) and keys[-1] not in _MODES:
            snapshot[path] = type(node), repr(node)  # NaN equals itself as text
    return snapshot


@contextlib.contextmanager
def dropping_sown_values(model: Any) -> Iterator[None]:
    """Removes the intermediates that are added to a model in the context, as a step does."""
    existing = {id(node) for _, node in nnx.iter_graph(model, graph=True)}
    yield
    for _, module in list(nnx.iter_graph(model, graph=True)):
        attributes = dict(vars(module)) if isinstance(module, nnx.Module) else {}
        for name, node in attributes.items():
            if isinstance(node, nnx.Intermediate) and id(node) not in existing:
                delattr(module, name)
