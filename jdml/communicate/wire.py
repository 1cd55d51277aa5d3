"""Gives Optax transformations access to the mesh and to the local shards of leaves.

The ``update`` of a transformation runs in a ``shard_map`` in which the worker (data-parallel) axis
is manual and all other mesh axes are automatic, so it sees full leaves. A compression codec,
however, must get each device's local shard; otherwise XLA's partitioner would first gather the leaf
over the other axes. :func:`on_shards` opens a nested ``shard_map`` for this purpose, using the
partition specs in :class:`Wire`.
"""

import dataclasses
from collections.abc import Callable
from typing import Any

import jax
import optax
from jax.ad_checkpoint import checkpoint_name
from jax.extend.core import JaxprEqn, Primitive
from jax.interpreters import batching, mlir
from jax.sharding import PartitionSpec

from jdml._internals.equations import get_checkpoint_name
from jdml._typing import PyTree
from jdml.communicate.piggybacked_metrics import PiggybackedMetrics
from jdml.sharding.constrain import manual_axes
from jdml.sharding.operations.region import varying_axes as varying_axes
from jdml.sharding.paths import path_str
from jdml.sharding.trees.divisibility import entry_to_axes

_EQUALITY_MARKER = "jdml.equal_over."

Stacks = tuple[frozenset[str], ...]
"""For each scan over layers, the paths of the arrays that have one slice per layer."""


class NewParams:
    """New parameters that a transformation has computed directly, with the updates it returns.

    A transformation that knows the new parameters ``y`` must still return the update ``y - x``.
    Adding it to x would read both arrays again and add a rounding error. The transformation
    therefore also stores ``y`` here, under the identity of the update array. If the Optax chain
    returns this same array, ``y`` is used, and the compiler removes the difference. If a later
    transformation changes the update, it is applied as usual.
    """

    def __init__(self) -> None:
        # Maps id(update) to (update, new parameter).
        self._known: dict[int, tuple[jax.Array, jax.Array]] = {}

    def note(self, updates: PyTree, params: PyTree) -> None:
        """Records that applying ``updates`` gives ``params``, leaf by leaf."""
        for u, y in zip(jax.tree.leaves(updates), jax.tree.leaves(params), strict=True):
            self._known[id(u)] = u, y  # keeps u alive, so that its id stays unique

    def apply(self, params: PyTree, updates: PyTree) -> PyTree:
        """Returns the recorded parameters, or ``optax.apply_updates`` for other updates."""
        added = optax.apply_updates(params, updates)

        def new(x: jax.Array, u: jax.Array, sum_: jax.Array) -> jax.Array:
            return self._known[id(u)][1].astype(x.dtype) if id(u) in self._known else sum_

        return jax.tree.map(new, params, updates, added)


@dataclasses.dataclass(eq=False)
class OneMessage:
    """Permission to replace a two-phase all-reduce between two workers with one all-gather.

    It applies to compressed exchanges without an explicit topology. The two algorithms round
    differently.

    Attributes:
      is_used: Whether tracing the Optax chain has made such a replacement.
    """

    is_used: bool = False


@jax.tree_util.register_dataclass
@dataclasses.dataclass(frozen=True)
class Wire:
    """Per-step context, passed as ``update(..., wire=...)`` to transformations that communicate.

    ``jdml.train.make_step`` passes it. Without it, for example in your own ``shard_map``, leaves
    are treated as local shards.

    Attributes:
      key: Typed PRNG key of this step, the same on every worker; ``None`` if there is none.
      other_axes: All mesh axes except the workers'. They are automatic outside :func:`on_shards`,
        unless all have size 1.
      specs: ``(leaf path, PartitionSpec over other_axes)`` of every parameter.
      new_params: New parameters that are known before updates are added.
      bucket_elements: See :func:`jdml.communicate.all_reduce_mean`.
      ignored: Paths of the leaves whose mean gradients the rest of the chain does not use.
      probes: Scalars to add to the mean gradients, by path, while ``ignored`` is determined.
      share: f32 scalar, this worker's count (of examples or tokens) relative to the mean count, by
        which its gradients are already multiplied (``jdml.train.with_count``); ``None`` if workers
        are not weighted.
      averaged: Whether the step has already averaged the gradients over the workers, as a
        differentially private step does.
      has_workers: False in a step that computes on the global batch, without a manual worker axis.
      skip_mean: A callback for single-device reference runs. If it is set, ``mean_gradients`` calls
        it with its settings and the gradients, and returns the gradients unchanged.
      one_message: Allows two workers to use a single all-gather; ``None`` keeps the codec's default
        topology.
      cargo: The step's metrics, to be averaged in the same message as the first exchange.
      unchecked_axes: The worker axes, if the step runs under ``check_vma=False``.
      model_paths: ``(path in the exchanged tree, path in the model)`` of every trained weight, if
        the two differ. It is empty in a trace that only tries out how to call the chain.
      stacks: For each scan over layers, the paths of its stacked gradients, if the step can overlap
        an exchange that goes layer by layer with that scan.
      in_backward: Whether all of these gradients must go layer by layer, at any size and codec.
    """

    key: jax.Array | None
    other_axes: tuple[str, ...] = dataclasses.field(default=(), metadata={"static": True})
    specs: tuple[tuple[str, PartitionSpec], ...] = dataclasses.field(
        default=(), metadata={"static": True}
    )
    new_params: NewParams = dataclasses.field(
        default_factory=NewParams, metadata={"static": True}, compare=False
    )
    bucket_elements: int | None = dataclasses.field(default=None, metadata={"static": True})
    ignored: frozenset[str] = dataclasses.field(default=frozenset(), metadata={"static": True})
    probes: dict[str, jax.Array] | None = None
    share: jax.Array | None = None
    averaged: bool = dataclasses.field(default=False, metadata={"static": True})
    has_workers: bool = dataclasses.field(default=True, metadata={"static": True})
    skip_mean: Callable[[Any, PyTree], None] | None = dataclasses.field(
        default=None, metadata={"static": True}
    )
    one_message: OneMessage | None = dataclasses.field(default=None, metadata={"static": True})
    cargo: PiggybackedMetrics | None = dataclasses.field(default=None, metadata={"static": True})
    unchecked_axes: tuple[str, ...] = dataclasses.field(default=(), metadata={"static": True})
    model_paths: tuple[tuple[str, str], ...] | None = dataclasses.field(
        default=None, metadata={"static": True}
    )
    stacks: Stacks = dataclasses.field(default=(), metadata={"static": True})
    in_backward: bool = dataclasses.field(default=False, metadata={"static": True})


def note_new_params(wire: Wire | None, updates: PyTree, params: PyTree) -> None:
    """Records in ``wire``, if it is given, that ``updates`` lead to ``params`` (see `NewParams`).

    Args:
      wire: The argument ``wire`` of ``update``.
      updates: The updates that ``update`` will return.
      params: The new parameters; they are cast to the parameters' dtypes.
    """
    if wire is not None:
        wire.new_params.note(updates, params)


def on_shards(
    exchange: Callable[..., tuple[PyTree, ...]],
    wire: Wire | None,
    trees: tuple[PyTree, ...],
    extras: tuple[PyTree, ...] = (),
    num_outputs: int = 1,
    *,
    num_whole: int = 0,
) -> tuple[PyTree, ...]:
    """Runs ``exchange(*trees, *extras)`` on local shards, with every mesh axis manual.

    Args:
      exchange: A function that gets ``trees`` with the local shard of each leaf, and ``extras``. It
        returns a tuple of trees whose leaves have the shapes and shardings of those of
        ``trees[0]``.
      wire: The argument ``wire`` of ``update``. With ``None``, or if there are no other axes,
        ``exchange`` is called directly.
      trees: Pytrees whose leaves have the paths of the parameters, or of a subset of them under a
        mask.
      extras: Small arrays that are replicated over the other axes, or ``None`` in their place.
      num_outputs: Number of trees that ``exchange`` returns.
      num_whole: Number of further results, which are replicated like ``extras``.
    """
    if wire is None or not wire.other_axes:
        return exchange(*trees, *extras)
    spec_by_path = dict(wire.specs)

    def spec_of(path: tuple[Any, ...], _: Any) -> PartitionSpec:
        return spec_by_path.get(path_str(path), PartitionSpec())

    specs = tuple(jax.tree_util.tree_map_with_path(spec_of, tree) for tree in trees)
    extra_specs = [PartitionSpec()] * len(extras)
    out_specs = (specs[0],) * num_outputs + (PartitionSpec(),) * num_whole
    mapped = map_over_other_axes(exchange, wire, (*specs, *extra_specs), out_specs, len(extras))
    return mapped(*trees, *extras)


def map_over_other_axes(
    function: Callable[..., PyTree],
    wire: Wire,
    in_specs: PyTree,
    out_specs: PyTree,
    num_shared: int = 0,
) -> Callable[..., PyTree]:
    """Returns ``function`` in a nested ``shard_map`` that makes the remaining axes manual.

    JAX's types are always checked inside, because codecs use them to keep replicated leaves apart
    from shards. Around it they may not mention ``wire.unchecked_axes``. The last ``num_shared``
    arguments, such as a key or a round's number, stay invariant over those axes. If the remaining
    axes are already manual, it returns ``function`` itself.
    """
    if manual_axes().issuperset(wire.other_axes):
        return function

    def with_worker_types(*args: PyTree) -> PyTree:
        count = len(args) - num_shared
        results = function(*mark_varying(args[:count], wire.unchecked_axes), *args[count:])
        return jax.tree.map(lambda x: claim_equal(x, wire.unchecked_axes), results)

    return jax.shard_map(
        with_worker_types if wire.unchecked_axes else function,
        in_specs=in_specs,
        out_specs=out_specs,
        axis_names=set(wire.other_axes),
    )


def mark_varying(tree: PyTree, axis: str | tuple[str, ...]) -> PyTree:
    """Marks every leaf as varying over the workers in JAX's types; the values do not change."""
    # Types cannot name an axis that is bound in another way, as by vmap.
    axes = [a for a in entry_to_axes(axis) if a in manual_axes()]

    def mark(x: jax.Array) -> jax.Array:
        missing = tuple(a for a in axes if a not in varying_axes(x))
        return jax.lax.pcast(x, missing, to="varying") if missing else x

    return jax.tree.map(mark, tree)


def varies(x: jax.Array, axis: str | tuple[str, ...]) -> bool:
    """Whether ``x`` may vary along ``axis`` according to its JAX type (inside ``shard_map``)."""
    return not varying_axes(x).isdisjoint(entry_to_axes(axis))


def is_type_checked(axis: str) -> bool:
    """Whether JAX's types record what varies over ``axis``.

    They do not under ``pmap``, ``vmap`` or ``check_vma=False``.
    """
    return axis in manual_axes() and varies(jax.eval_shape(lambda: jax.lax.axis_index(axis)), axis)


def claim_equal(x: jax.Array, axis: str | tuple[str, ...]) -> jax.Array:
    """Changes the type of ``x`` to invariant over ``axis``, without computation or communication.

    If all workers decode the same bytes, their results are bit-identical, and can leave a
    ``shard_map`` as one replicated array. JAX infers this after an all-gather or a sum, but not
    after permutations, and all of its operations that change the type communicate.

    The caller must guarantee that ``x`` is bit-identical on all workers. If it is not, the workers
    silently continue with different values.
    """
    for name in entry_to_axes(axis):
        # Types name only manual axes. `jdml.jit` analyzes its step without any, and reads a marker.
        if name not in manual_axes():
            x = checkpoint_name(x, f"{_EQUALITY_MARKER}{name}")
    varying = varying_axes(x) & set(entry_to_axes(axis))
    return _claim.bind(x, axes=tuple(sorted(varying))) if varying else x


def is_equality_claim(equation: JaxprEqn, axis: str) -> bool:
    """Checks whether an equation is a :func:`claim_equal` over an axis that is not manual."""
    return get_checkpoint_name(equation) == f"{_EQUALITY_MARKER}{axis}"


def _claim_abstract_eval(aval: Any, *, axes: tuple[str, ...]) -> Any:
    mat = aval.mat
    return aval.update(manual_axis_type=mat.update(varying=mat.varying - set(axes)))


_claim = Primitive("claim_equal")
_claim.def_impl(lambda x, *, axes: x)
_claim.def_abstract_eval(_claim_abstract_eval)
mlir.register_lowering(_claim, lambda ctx, x, *, axes: [x])
batching.defvectorized(_claim)
