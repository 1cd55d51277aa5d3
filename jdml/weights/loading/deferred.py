"""Records a call of ``jdml.load`` in a trace, so that it can run once the shardings are known.

``step.init`` traces the user's ``create`` before it plans. A load then adds one equation, from the
model's initial arrays to the loaded ones, and does not touch its source::

    kernel, bias = jdml_load[load=DeferredLoad] normal(key), zeros

Only the source tells which arrays it replaces. So the initializers are operands, of which the
caller of the ``DeferredLoad`` computes only those that remain in use.
"""

import collections
import dataclasses
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from jdml._internals.modules import tracers_as_data
from jdml.sharding.paths import as_pytree
from jdml.step.capture.model_structure import ModelStructure
from jdml.step.capture.own_layout import find_named_shardings
from jdml.train.saving.reading import retry_if_removed
from jdml.weights.initial import is_model_factory, split_checked_model, to_abstract
from jdml.weights.loading.layout import RequestedPlacement
from jdml.weights.loading.loader import LoadOptions, WeightLoader
from jdml.weights.loading.primitive import load_p
from jdml.weights.loading.snapshots import snapshot_translation
from jdml.weights.loading.step_counters import find_step_counters, with_step_counters
from jdml.weights.model_structure import create_model

ComputeOperands = Callable[[Sequence[int]], list[jax.Array]]
"""Returns the values of the equation's operands at these positions."""


@dataclasses.dataclass(frozen=True)
class _Operand:
    """Stands for a traced array in the source, as when that is the result of another load."""

    position: int


@dataclasses.dataclass(frozen=True, eq=False, repr=False)
class DeferredLoad:
    """A load that has not started. Its equation has one result for each operand.

    The operands are the model's arrays, then its step counters, then the source's traced arrays.

    Attributes:
      options: The user's arguments, with an ``_Operand`` for each traced array.
      form, shapes: The model's structure, and the shapes of its ``(parameters, state)``.
      abstract: The positions of the arrays that the user gave as shapes.
      counters: The names of the step counters.
      layout: The user's ``mesh=`` and ``specs=``, if any.
      shardings: Position → sharding, from ``specs=``, or else from a model that is sharded already.
      log: Receives messages for the user.
    """

    options: LoadOptions
    form: ModelStructure
    shapes: tuple[Any, Any]
    abstract: set[int]
    counters: list[str]
    layout: RequestedPlacement | None
    shardings: dict[int, NamedSharding]
    log: Callable[[str], None]

    # JAX caches an equation's parameters, and refers only to callable ones weakly. With another
    # name for this method, a source in memory would never be freed.
    def __call__(
        self, mesh: Mesh, specs: Sequence[PartitionSpec], compute: ComputeOperands
    ) -> dict[int, Any]:
        """Reads the source; returns position → array for the results that it changes."""
        options = dataclasses.replace(self.options, source=self._compute_source(compute))
        num_arrays = len(jax.tree.leaves(self.shapes))

        def read_once() -> dict[int, Any]:
            loader = WeightLoader(
                options, self.form, self.shapes, mesh, specs[:num_arrays], abstract=self.abstract
            )
            arrays: dict[int, Any] = loader.read_changed(compute)
            for name, count in loader.read_step_counters(self.counters).items():
                arrays[num_arrays + self.counters.index(name)] = np.asarray(jnp.asarray(count))
            loader.report(self.log)
            return arrays

        return retry_if_removed(read_once)

    def _compute_source(self, compute: ComputeOperands) -> Any:
        source = self.options.source
        leaves = jax.tree.leaves(source)
        positions = [leaf.position for leaf in leaves if isinstance(leaf, _Operand)]
        if not positions:
            return source
        arrays = iter(compute(positions))
        return jax.tree.map(
            lambda leaf: next(arrays) if isinstance(leaf, _Operand) else leaf, source
        )


def trace_load(
    create: Any, options: LoadOptions, layout: RequestedPlacement | None, log: Callable[[str], None]
) -> Any:
    """Adds a load to the current trace, and returns the model with the equation's results."""
    with tracers_as_data():
        is_factory = is_model_factory(create, "load")
        model, unflipped = create_model(create) if is_factory else (create, ())
        form, weights = split_checked_model(model, "load")
    form.linen_unflipped_kernels = unflipped
    leaves, structure = jax.tree.flatten(weights)
    shapes = jax.tree.map(to_abstract, weights)
    abstract = {i for i, leaf in enumerate(leaves) if isinstance(leaf, jax.ShapeDtypeStruct)}
    shardings = find_named_shardings(dict(enumerate(leaves)))
    if layout is not None and layout.specs is not None:
        for index, spec in enumerate(layout.resolve_specs(shapes[0])):
            shardings[index] = NamedSharding(layout.user.mesh, spec)

    counters = find_step_counters(model)
    operands = [*map(_as_operand, leaves), *map(jnp.asarray, counters.values())]
    options = dataclasses.replace(
        options,
        source=_take_tracers(options.source, operands),
        translation=snapshot_translation(options.translation),
    )
    load = DeferredLoad(options, form, shapes, abstract, list(counters), layout, shardings, log)
    results = load_p.bind(*operands, load=load)

    with tracers_as_data():
        model = form.merge_for_user(*jax.tree.unflatten(structure, results[: len(leaves)]))
    return with_step_counters(model, dict(zip(counters, results[len(leaves) :], strict=False)))


def _as_operand(leaf: Any) -> Any:
    """Returns an array, or for a shape a placeholder that is never computed."""
    if not isinstance(leaf, jax.ShapeDtypeStruct):
        return leaf
    zeros = jnp.zeros(leaf.shape, leaf.dtype)
    if isinstance(leaf.sharding, NamedSharding) and jax.sharding.get_abstract_mesh().explicit_axes:
        return jax.sharding.reshard(zeros, leaf.sharding.spec)
    return zeros


def _take_tracers(source: Any, operands: list[Any]) -> Any:
    """Appends the source's tracers to ``operands``, and returns the source without them."""
    if isinstance(source, Mapping):  # Before it is read, the user may change it, or close its file.
        source = collections.OrderedDict(source)

    def take(leaf: Any) -> Any:
        if not isinstance(leaf, jax.core.Tracer):
            return leaf
        operands.append(leaf)
        return _Operand(len(operands) - 1)

    return jax.tree.map(take, as_pytree(source))
