"""Shards and reduces a pipeline's *end parameters*, such as the embedding and the output head.

These are the parameters outside the stack of layers, called ``others`` in the code. Only the first
and the last stage use them, but all stages run the same program and so need arrays of the same
shapes within a step. ``Pipeline`` uses this module for three things:

- Sharding. Between steps, each stage can store just a slice of each leaf. The full leaves are
  all-gathered before the schedule starts, and their gradients are reduce-scattered after it ends.
  ZeRO (Rajbhandari et al. 2020, arXiv:1910.02054) does the same over the data axis.
- Compressed gradient sums. With a large vocabulary, the gradients of the *tables* (embedding and
  head matrices) dominate the traffic between stages. Only the first and the last stage have
  non-zero gradients, so these two swap and add them. The encoded sum is then broadcast from both
  ends toward the middle, reaching twice as many stages in each round. All stages decode the same
  bytes, so their replicas stay identical. Each token's vector is encoded separately
  (``activation_codec``), which preserves the small gradients of rare tokens.
- An XLA workaround. The partitioner aborts on a lookup in a sharded table if one axis is manual and
  two more are automatic, because it cannot shard both the table's rows and the indices. Such tables
  are replicated before the schedule starts.
"""

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import Jaxpr, JaxprEqn
from jax.sharding import Mesh
from jax.sharding import PartitionSpec as P

from jdml._typing import PyTree
from jdml.communicate.codecs import Codec, Payload
from jdml.communicate.codecs.names import format_codec
from jdml.communicate.transport import permute
from jdml.compiler.pipeline.activation_codec import decode_tokens, encode_tokens
from jdml.sharding.constrain import manual_axes, remove_spec_axes
from jdml.sharding.paths import broadcast_specs, leaves_with_paths, path_str
from jdml.sharding.rules import axes_to_entry
from jdml.sharding.trees.divisibility import count_shards, entry_to_axes, get_leaf_shape
from jdml.tracing.dataflow import NO_LABELS, Labels, propagate_labels
from jdml.tracing.primitives import OpKind, get_op_kind

EndParamSpecs = Mapping[str, P]
"""The specs of the leaves that are sharded over the stage axis, by path."""
LeafIndices = frozenset[int]


def make_end_specs(others: PyTree, specs: PyTree, mesh: Mesh, axis: str) -> EndParamSpecs:
    """Returns specs that additionally shard each leaf over the stage axis.

    The stage axis goes to the largest unsharded dim whose size is a multiple of the number of
    stages. The result omits leaves without such a dim, and leaves whose spec already uses the axis.
    """
    num_stages = mesh.shape[axis]
    ends: dict[str, P] = {}
    leaves_and_specs = zip(leaves_with_paths(others), broadcast_specs(specs, others), strict=True)
    for (path, x), spec in leaves_and_specs:
        shape = get_leaf_shape(x)
        # Pad the spec with None to one entry per dim.
        entries = [*(spec or P()), *(None,) * len(shape)][: len(shape)]
        free_dims = [
            dim
            for dim, (size, entry) in enumerate(zip(shape, entries, strict=True))
            if count_shards(entry, mesh) == 1 and size and size % num_stages == 0
        ]
        if (
            free_dims
            and num_stages > 1
            and all(axis not in entry_to_axes(entry) for entry in entries)
        ):
            dim = max(free_dims, key=lambda dim: shape[dim])
            entries[dim] = axes_to_entry((axis, *entry_to_axes(entries[dim])))
            ends[path] = P(*entries)
    return ends


def find_sharded_dim(spec: P, axis: str) -> int:
    """Returns the dim that is sharded over ``axis``."""
    return next(dim for dim, entry in enumerate(spec) if axis in entry_to_axes(entry))


def check_specs(specs: PyTree, ends: EndParamSpecs, axis: str) -> None:
    """Raises ``ValueError`` unless the specs equal those that ``make_end_specs`` was given."""
    for path, spec in leaves_with_paths(specs, is_leaf=lambda x: isinstance(x, P)):
        if path in ends and _strip_trailing_nones(spec) != _strip_trailing_nones(
            remove_spec_axes(ends[path], frozenset({axis}))
        ):
            raise ValueError(
                f"pipeline: leaf {path!r} has spec {spec}, but divide_ends got another one, from "
                f"which it made {ends[path]}. Pass the same specs to both."
            )


def check_shapes(others: PyTree, ends: EndParamSpecs, axis: str, num_stages: int) -> None:
    """Raises ``ValueError`` unless the number of stages divides each dim that is sharded."""
    shapes = {path: np.shape(x) for path, x in leaves_with_paths(others)}
    for path, spec in ends.items():
        shape, dim = shapes.get(path, ()), find_sharded_dim(spec, axis)
        if dim >= len(shape) or shape[dim] % num_stages:
            raise ValueError(
                f"pipeline: leaf {path!r} has shape {shapes.get(path)}; expected a dim {dim} that "
                f"is a multiple of {num_stages} stages, as in the parameters that were passed to "
                "divide_ends. Pass those parameters."
            )


def map_with_path(f: Callable[[str, Any], Any], tree: PyTree, **options: Any) -> PyTree:
    """Maps ``f(path, leaf)`` over a tree."""
    return jax.tree.map_with_path(lambda path, x: f(path_str(path), x), tree, **options)


def make_manual_specs(others: PyTree, ends: EndParamSpecs, axis: str) -> PyTree:
    """Returns specs that mention only the stage axis, for ``jax.shard_map``."""
    specs = {path: P(*(None,) * find_sharded_dim(spec, axis), axis) for path, spec in ends.items()}
    return map_with_path(lambda path, _: specs.get(path, P()), others)


def all_gather_params(others: PyTree, ends: EndParamSpecs, mesh: Mesh, axis: str) -> PyTree:
    """All-gathers the full leaves from the stages' slices."""

    def gather_leaf(path: str, x: jax.Array) -> jax.Array:
        if path not in ends:
            return x
        dim = find_sharded_dim(ends[path], axis)
        gather = partial(jax.lax.all_gather, axis_name=axis, axis=dim, tiled=True)
        return _apply_to_shards(gather, x, ends[path], mesh)

    return map_with_path(gather_leaf, others)


def sum_over_stages(
    totals: PyTree, gradients: PyTree, ends: EndParamSpecs, mesh: Mesh, axis: str
) -> tuple[PyTree, PyTree]:
    """Sums ``totals`` (the loss and metrics) and the gradients over the stages.

    The gradients of the leaves in ``ends`` are reduce-scattered, so that each stage gets its slice.
    All other values share one all-reduce.
    """
    replicated = [x for path, x in leaves_with_paths(gradients) if path not in ends]
    totals, replicated = jax.lax.psum((totals, replicated), axis)

    def reduce_leaf(path: str, x: jax.Array) -> jax.Array:
        if path not in ends:
            return replicated.pop(0)
        dim = find_sharded_dim(ends[path], axis)
        scatter = partial(jax.lax.psum_scatter, axis_name=axis, scatter_dimension=dim, tiled=True)
        return _apply_to_shards(scatter, x, ends[path], mesh)

    return totals, map_with_path(reduce_leaf, gradients)


def _apply_to_shards(
    f: Callable[[jax.Array], jax.Array], x: jax.Array, spec: P, mesh: Mesh
) -> jax.Array:
    """Applies ``f`` to each device's shard of a leaf, in a ``shard_map`` over the leaf's axes.

    If these axes stayed automatic, XLA's partitioner would first gather the full leaf.
    """
    manual = manual_axes()
    spec_axes = {axis for entry in spec for axis in entry_to_axes(entry) if mesh.shape[axis] > 1}
    automatic = [axis for axis in mesh.axis_names if axis in spec_axes - manual]
    nested = [*(axis for axis in mesh.axis_names if axis in manual), *automatic]
    # libtpu's compiler aborts on nested shard_maps whose axes are not in the mesh's order.
    if not automatic or nested != sorted(nested, key=mesh.axis_names.index):
        return f(x)
    inner_spec = remove_spec_axes(spec, frozenset(mesh.axis_names) - frozenset(automatic))
    mapped = jax.shard_map(
        f, in_specs=inner_spec, out_specs=inner_spec, axis_names=set(automatic), check_vma=False
    )
    return mapped(x)


def _strip_trailing_nones(spec: P) -> list[Any]:
    entries = list(spec)
    while entries and entries[-1] is None:
        entries.pop()
    return entries


def check_tables(codec: Codec, others: PyTree, width: int) -> None:
    """Raises ``ValueError`` unless some end parameter is a matrix with a dim of size ``width``."""
    if not any(_is_table(x, width) for x in jax.tree.leaves(others)):
        raise ValueError(
            f"pipeline: ends_codec={format_codec(codec)} has no effect, because no parameter "
            f"outside the stack is a matrix with a dim of the activations' width, {width}. Leave "
            "it out."
        )


def _is_table(x: jax.Array, width: int) -> bool:
    return x.ndim == 2 and width in x.shape


def sum_compressed(
    codec: Codec, gradients: PyTree, width: int, axis: str, key: jax.Array
) -> PyTree:
    """Sums gradients over the stages, compressing only matrices with a dim of size ``width``."""
    leaves, treedef = jax.tree.flatten(gradients)
    tables = {i: x for i, x in enumerate(leaves) if _is_table(x, width)}
    sums = jax.lax.psum({i: x for i, x in enumerate(leaves) if i not in tables}, axis)
    for i, x in tables.items():
        dim = 1 if x.shape[1] == width else 0
        total = _sum_table_compressed(
            codec, jnp.moveaxis(x, dim, 1), axis, jax.random.fold_in(key, i)
        )
        sums[i] = jnp.moveaxis(total, 1, dim)
    return jax.tree.unflatten(treedef, [sums[i] for i in range(len(leaves))])


def make_broadcast_rounds(num_stages: int) -> list[list[tuple[int, int]]]:
    """Returns each round's ``(source, target)`` pairs for a broadcast from both end stages."""
    last = num_stages - 1
    rounds = []
    reached = 1  # The number of stages at each end that already have the value.
    while 2 * reached < num_stages:
        pairs = [(s, s + reached) for s in range(reached) if 2 * (s + reached) <= last]
        # Mirror the pairs for the second half. A middle stage receives only from the first half.
        rounds.append(pairs + [(last - s, last - t) for s, t in pairs if 2 * t < last])
        reached *= 2
    return rounds


def _sum_table_compressed(codec: Codec, table: jax.Array, axis: str, key: jax.Array) -> jax.Array:
    """Returns the sum of the first and the last stage's ``table`` on every stage."""
    # The payload's arrays are not packed into one, so that they stay sharded like the table. A
    # sharding constraint would propagate to the stages' branches, and add permutations there.
    num_stages, stage = jax.lax.axis_size(axis), jax.lax.axis_index(axis)

    def send(payload: Payload, pairs: list[tuple[int, int]]) -> Payload:
        return jax.tree.map(lambda x: permute(x, axis, pairs), payload)

    def select(condition: jax.Array, a: Payload, b: Payload) -> Payload:
        return jax.tree.map(lambda a, b: jnp.where(condition, a, b), a, b)

    def decode(payload: Payload) -> jax.Array:
        return decode_tokens(codec, payload, table.shape[1])

    local = encode_tokens(codec, table, jax.random.fold_in(key, stage))
    remote = send(local, [(0, num_stages - 1), (num_stages - 1, 0)])
    # Both ends add in the same order, because a fused multiply-add rounds only one of the terms.
    total = decode(select(stage == 0, local, remote)) + decode(select(stage == 0, remote, local))
    if num_stages == 2:
        return total
    payload = encode_tokens(codec, total, jax.random.fold_in(key, num_stages))
    for pairs in make_broadcast_rounds(num_stages):
        receives = jnp.isin(stage, jnp.array([target for _, target in pairs]))
        payload = select(receives, send(payload, pairs), payload)
    return decode(payload)


def find_indexed_inputs(jaxpr: Jaxpr, num_leaves: int) -> LeafIndices:
    """Finds which of the first ``num_leaves`` inputs feed an array that is read by index.

    For ``lambda table, bias, ids: table[ids] + bias`` the result is ``{0}``. Indirect uses count
    too: indexing the logits marks the kernel of the head. The outputs of an unknown primitive are
    assumed to depend on all of its inputs.
    """
    indexed: set[Any] = set()

    def rule(equation: JaxprEqn, operands: list[Labels]) -> list[Labels] | None:
        is_lookup = equation.primitive.name in ("gather", "dynamic_slice")
        if is_lookup:
            indexed.update(operands[0])
        # A shard_map is already partitioned, so lookups inside it are safe.
        if is_lookup or get_op_kind(equation) is OpKind.SHARD_MAP:
            return [NO_LABELS] * len(equation.outvars)
        return None

    indices = range(len(jaxpr.invars))
    input_labels = [frozenset({i}) if i < num_leaves else NO_LABELS for i in indices]
    propagate_labels(jaxpr, input_labels, rule)
    return frozenset(indexed)


def replicate_tables(others: PyTree, indices: LeafIndices) -> PyTree:
    """Replicates these leaves on every device."""
    leaves, treedef = jax.tree.flatten(others)
    for i in indices:
        leaves[i] = jax.lax.with_sharding_constraint(leaves[i], P())
    return jax.tree.unflatten(treedef, leaves)
