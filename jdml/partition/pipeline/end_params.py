"""Shards the parameters of a pipeline's two ends, such as the embedding and the head, over stages.

Only the first stage computes with the initial part of the model, and only the last stage with the
final part. All stages run the same program, however, so within a step every stage needs arrays of
the same shapes. Between steps, each stage stores only a slice of each leaf. It gathers the whole
leaves before the first tick, and a reduce-scatter after the last tick gives it the gradient of its
own slice. ZeRO (Rajbhandari et al. 2020, arXiv:1910.02054) does the same over the data axis.

With a large vocabulary these gradients are most of what the stages send in a step. Only the first
and the last stage have any, so these two swap theirs and add them. If there are stages in between,
the encoded sum then spreads from both ends to the middle, to twice as many stages in each round.
All stages decode the same bytes, so their copies of a table stay equal.

Each token's vector is encoded by itself (``messages``), so rare tokens keep their small gradients.

XLA's partitioner aborts on a look-up in a sharded table if one axis is manual while two more axes
are automatic, because it cannot divide both the table's rows and the indices. The pipeline
therefore replicates these tables before the first tick.
"""

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import JaxprEqn
from jax.sharding import Mesh
from jax.sharding import PartitionSpec as P

from jdml._typing import PyTree
from jdml.communicate.codecs import Codec, Payload
from jdml.communicate.transport import permute
from jdml.partition.pipeline.activation_codec import decode_tokens, encode_tokens
from jdml.sharding.constrain import manual_axes, remove_spec_axes
from jdml.sharding.divisibility import count_shards, entry_to_axes, get_leaf_shape
from jdml.sharding.paths import broadcast_specs, leaves_with_paths, path_str
from jdml.sharding.rules import axes_to_entry
from jdml.tracing.dataflow import NO_LABELS, Labels, propagate_labels
from jdml.tracing.primitives import OpKind, get_op_kind
from jdml.tracing.walk import AnyJaxpr

EndParamSpecs = Mapping[str, P]
"""The specs of the divided leaves, including the stage axis, by path."""
LeafIndices = frozenset[int]


def make_end_specs(others: PyTree, specs: PyTree, mesh: Mesh, axis: str) -> EndParamSpecs:
    """Specs that shard each leaf over the stage axis.

    Of each leaf, the largest dim is divided that no other axis divides and whose size is a multiple
    of the number of stages. The result omits leaves without such a dim, and leaves whose spec
    already names the stage axis.
    """
    num_stages = mesh.shape[axis]
    ends: dict[str, P] = {}
    found = zip(leaves_with_paths(others), broadcast_specs(specs, others), strict=True)
    for (path, x), spec in found:
        shape = get_leaf_shape(x)
        entries = [*(spec or P()), *(None,) * len(shape)][: len(shape)]
        free = [
            dim
            for dim, (size, entry) in enumerate(zip(shape, entries, strict=True))
            if count_shards(entry, mesh) == 1 and size and size % num_stages == 0
        ]
        if free and num_stages > 1 and all(axis not in entry_to_axes(entry) for entry in entries):
            dim = max(free, key=lambda dim: shape[dim])
            entries[dim] = axes_to_entry((axis, *entry_to_axes(entries[dim])))
            ends[path] = P(*entries)
    return ends


def find_sharded_dim(spec: P, axis: str) -> int:
    """The dim that ``axis`` divides."""
    return next(dim for dim, entry in enumerate(spec) if axis in entry_to_axes(entry))


def check_specs(specs: PyTree, ends: EndParamSpecs, axis: str) -> None:
    """Raises ``ValueError`` unless the specs equal those that ``divided_ends`` was given."""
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
    """Specs with the stage axis alone, for ``jax.shard_map``."""
    specs = {path: P(*(None,) * find_sharded_dim(spec, axis), axis) for path, spec in ends.items()}
    return map_with_path(lambda path, _: specs.get(path, P()), others)


def all_gather_params(others: PyTree, ends: EndParamSpecs, mesh: Mesh, axis: str) -> PyTree:
    """All-gathers the whole leaves from the stages' slices."""

    def whole(path: str, x: jax.Array) -> jax.Array:
        if path not in ends:
            return x
        dim = find_sharded_dim(ends[path], axis)
        gather = partial(jax.lax.all_gather, axis_name=axis, axis=dim, tiled=True)
        return _apply_to_shards(gather, x, ends[path], mesh)

    return map_with_path(whole, others)


def sum_over_stages(
    totals: PyTree, gradients: PyTree, ends: EndParamSpecs, mesh: Mesh, axis: str
) -> tuple[PyTree, PyTree]:
    """Sums totals and gradients over the stages.

    The gradient of a divided leaf is reduce-scattered, so that each stage gets its slice. All other
    values take one common all-reduce.
    """
    whole = [x for path, x in leaves_with_paths(gradients) if path not in ends]
    totals, whole = jax.lax.psum((totals, whole), axis)

    def share(path: str, x: jax.Array) -> jax.Array:
        if path not in ends:
            return whole.pop(0)
        dim = find_sharded_dim(ends[path], axis)
        scatter = partial(jax.lax.psum_scatter, axis_name=axis, scatter_dimension=dim, tiled=True)
        return _apply_to_shards(scatter, x, ends[path], mesh)

    return totals, map_with_path(share, gradients)


def _apply_to_shards(
    f: Callable[[jax.Array], jax.Array], x: jax.Array, spec: P, mesh: Mesh
) -> jax.Array:
    """Applies ``f`` to each device's shard of a leaf, in a region manual over the leaf's axes.

    If these axes stayed automatic, XLA's partitioner would first gather the whole leaf.
    """
    held = manual_axes()
    named = {axis for entry in spec for axis in entry_to_axes(entry) if mesh.shape[axis] > 1}
    free = [axis for axis in mesh.axis_names if axis in named - held]
    nested = [*(axis for axis in mesh.axis_names if axis in held), *free]
    # libtpu's compiler aborts on regions whose axes are not in the mesh's order.
    if not free or nested != sorted(nested, key=mesh.axis_names.index):
        return f(x)
    within = remove_spec_axes(spec, frozenset(mesh.axis_names) - frozenset(free))
    region = jax.shard_map(
        f, in_specs=within, out_specs=within, axis_names=set(free), check_vma=False
    )
    return region(x)


def _strip_trailing_nones(spec: P) -> list[Any]:
    entries = list(spec)
    while entries and entries[-1] is None:
        entries.pop()
    return entries


def check_tables(codec: Codec, others: PyTree, width: int) -> None:
    """Raises ``ValueError`` unless one of the parameters is a table."""
    if not any(_is_table(x, width) for x in jax.tree.leaves(others)):
        raise ValueError(
            f"pipeline: ends_codec={codec!r} has no effect, because no parameter outside the stack "
            f"is a matrix with a dim of the activations' width, {width}. Leave it out."
        )


def _is_table(x: jax.Array, width: int) -> bool:
    return x.ndim == 2 and width in x.shape


def sum_compressed(
    codec: Codec, gradients: PyTree, width: int, axis: str, key: jax.Array
) -> PyTree:
    """The sums over the stages; exact for leaves other than matrices with a dim of ``width``."""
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
    """The permutations that bring what both ends have to all other stages."""
    last, rounds, reached = num_stages - 1, [], 1
    while 2 * reached < num_stages:
        pairs = [(s, s + reached) for s in range(reached) if 2 * (s + reached) <= last]
        rounds.append(pairs + [(last - s, last - t) for s, t in pairs if 2 * t < last])
        reached *= 2
    return rounds


def _sum_table_compressed(codec: Codec, table: jax.Array, axis: str, key: jax.Array) -> jax.Array:
    # The payload's arrays are not packed into one, so that they stay sharded like the table. A
    # sharding constraint would spread into the stages' branches, and add permutations there.
    num_stages, stage = jax.lax.axis_size(axis), jax.lax.axis_index(axis)

    def sent(payload: Payload, pairs: list[tuple[int, int]]) -> Payload:
        return jax.tree.map(lambda x: permute(x, axis, pairs), payload)

    def either(condition: jax.Array, a: Payload, b: Payload) -> Payload:
        return jax.tree.map(lambda a, b: jnp.where(condition, a, b), a, b)

    def decoded(payload: Payload) -> jax.Array:
        return decode_tokens(codec, payload, table.shape[1])

    own = encode_tokens(codec, table, jax.random.fold_in(key, stage))
    other = sent(own, [(0, num_stages - 1), (num_stages - 1, 0)])
    # Both ends add in the same order, because a fused multiply-add rounds only one of the terms.
    total = decoded(either(stage == 0, own, other)) + decoded(either(stage == 0, other, own))
    if num_stages == 2:
        return total
    payload = encode_tokens(codec, total, jax.random.fold_in(key, num_stages))
    for pairs in make_broadcast_rounds(num_stages):
        receives = jnp.isin(stage, jnp.array([target for _, target in pairs]))
        payload = either(receives, sent(payload, pairs), payload)
    return decoded(payload)


def find_indexed_inputs(jaxpr: AnyJaxpr, num_leaves: int) -> LeafIndices:
    """Indices of those of its first ``num_leaves`` inputs that a traced function gathers from.

    This includes leaves from which it computes the array that it gathers from: logits, for example,
    depend on the kernel of the head.
    """
    found: set[Any] = set()

    def rule(equation: JaxprEqn, operands: list[Labels]) -> list[Labels] | None:
        is_read = equation.primitive.name in ("gather", "dynamic_slice")
        if is_read:
            found.update(operands[0])
        if is_read or get_op_kind(equation) is OpKind.SHARD_MAP:  # a region is partitioned already
            return [NO_LABELS] * len(equation.outvars)
        return None

    numbers = range(len(jaxpr.invars))
    propagate_labels(
        jaxpr, [frozenset({i}) if i < num_leaves else NO_LABELS for i in numbers], rule
    )
    return frozenset(found)


def replicate_tables(others: PyTree, indices: LeafIndices) -> PyTree:
    """Replicates these leaves on every device."""
    leaves, treedef = jax.tree.flatten(others)
    for i in indices:
        leaves[i] = jax.lax.with_sharding_constraint(leaves[i], P())
    return jax.tree.unflatten(treedef, leaves)
