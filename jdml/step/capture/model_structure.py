"""The static part of a model of any framework, which ``jdml.weights`` splits off its arrays."""

import abc
from collections.abc import Collection, Mapping, Sequence
from typing import Any

import jax

from jdml._typing import PyTree


class ModelStructure(abc.ABC):
    """The static part of a model (everything but its arrays), like NNX's ``GraphDef``.

    It lets the rest of jdml work on pytrees of arrays, whatever the user's framework.

    Attributes:
      shared: All paths of each tied module or variable. Its arrays are stored under the first.
      adapters: The ``rank`` and ``alpha`` of each layer that has an adapter from ``add_lora``.
      ref_paths: The paths in ``[params, state]`` of the variables that had a ``jax.Ref``.
      linen_unflipped_kernels: The result of :func:`create_model`, if jdml has created the model.
    """

    shared: Sequence[Sequence[str]] = ()
    adapters: Mapping[str, Mapping[str, float]] = {}
    ref_paths: Collection[jax.tree_util.KeyPath] = ()
    linen_unflipped_kernels: Collection[str] = ()

    @abc.abstractmethod
    def merge(self, params: PyTree, state: PyTree) -> Any:
        """Builds a new model of the user's class from these arrays."""

    def merge_for_user(self, params: PyTree, state: PyTree) -> Any:
        """Works like :meth:`merge`, but variables that had a ``jax.Ref`` get one again."""
        return self.merge(params, state)

    def in_evaluation_mode(self, model: Any) -> Any:
        """Returns a merged model with dropout turned off and running statistics in use."""
        return model

    @abc.abstractmethod
    def with_short_paths(self, params: PyTree) -> tuple[Any, PyTree]:
        """Returns ``(root_key, tree)``, where ``tree`` is what this framework's optimizers see.

        For Linen, that is ``params["params"]``. ``root_key`` is the stripped pytree key, or None.
        """
