"""The primitive ``jdml_grouped_dot``: a ragged matmul that is lowered to grouped matmuls.

It stays one equation until it is lowered. So every analysis of a loss sees a matmul of rows, and
not the sorting and padding behind it, and the backward pass keeps no padding. Its derivatives and
its ``vmap`` are the same primitive with other indices. On a mesh, ``jdml.sharding.xla_workarounds`` runs it
on each device's shards.
"""

import functools
import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend import core
from jax.interpreters import ad, batching, mlir, xla
from jax.sharding import PartitionSpec as P

from jdml.models.experts.matmul import sums_of_groups, times_kernels
from jdml.sharding.region import unify_varying_axes
from jdml.tracing.ragged import GROUP, GROUPED_DOT, ROW, IndexNames, RaggedIndices


def grouped_dot(
    left: jax.Array,
    right: jax.Array,
    sizes: jax.Array,
    *,
    indices: RaggedIndices,
    platform: str,
    precision: Any,
    preferred_element_type: Any,
) -> jax.Array:
    """What ``jax.lax.ragged_dot_general`` computes, in the way that suits the platform."""
    return _grouped_dot_p.bind(
        *unify_varying_axes(left, right, sizes),
        indices=indices,
        platform=platform,
        precision=precision,
        preferred_element_type=jnp.dtype(preferred_element_type),
    )


def _abstract_eval(
    left: Any, right: Any, sizes: Any, *, indices: RaggedIndices, **params: Any
) -> Any:
    lengths = indices.get_lengths(left.shape, right.shape, sizes.shape[-1])
    # Updating an operand's type keeps its mesh, and the axes over which it varies.
    like = left.update(sharding=left.sharding.update(spec=P()), weak_type=False)
    shape = tuple(lengths[x] for x in indices.result)
    return like.update(shape=shape, dtype=params["preferred_element_type"])


def _transpose_rule(
    gradient: Any, left: Any, right: Any, sizes: jax.Array, *, indices: RaggedIndices, **params: Any
) -> tuple[Any, Any, None]:
    """The gradient of an operand is the product of the other one and the result's gradient."""
    is_left = ad.is_undefined_primal(left)
    wanted, other = (left, right) if is_left else (right, left)
    of_wanted, of_other = indices[:2] if is_left else indices[1::-1]
    params["indices"] = RaggedIndices(of_other, indices.result, of_wanted, indices.sizes)
    params["preferred_element_type"] = wanted.aval.dtype
    found = grouped_dot(other, ad.instantiate_zeros(gradient), sizes, **params)
    return (found, None, None) if is_left else (None, found, None)


def _batching_rule(
    arrays: Sequence[jax.Array], dims: Sequence[Any], *, indices: RaggedIndices, **params: Any
) -> tuple[jax.Array, int]:
    """The rule for ``vmap``: the mapped dim becomes a new first index."""
    size = next(x.shape[dim] for x, dim in zip(arrays, dims, strict=True) if dim is not None)
    new = f"mapped {len(indices.result)}"
    while new in sum(indices, ()):
        new += "'"
    moved, names = [], []
    for x, dim, own in zip(arrays, dims, (*indices[:2], indices.sizes), strict=True):
        if dim is None and dims[2] is not None and ROW in own:  # each element groups its own rows
            x, dim = jnp.broadcast_to(x, (size, *x.shape)), 0
        moved.append(x if dim is None else jnp.moveaxis(x, dim, 0))
        names.append(own if dim is None else (new, *own))
    mapped = RaggedIndices(names[0], names[1], (new, *indices.result), names[2])
    return grouped_dot(*moved, indices=mapped, **params), 0


def _compute_grouped_dot(
    left: jax.Array,
    right: jax.Array,
    sizes: jax.Array,
    *,
    indices: RaggedIndices,
    platform: str,
    precision: Any,
    preferred_element_type: Any,
) -> jax.Array:
    """Merges the dims of each role, and runs a grouped matmul for each independent product."""
    lengths = indices.get_lengths(left.shape, right.shape, sizes.shape[-1])
    batch, rows, inputs, outputs = indices.split_by_role()
    common = jnp.promote_types(left.dtype, right.dtype)
    operands = [(left.astype(common), indices.left), (right.astype(common), indices.right)]
    (x, of_x), (other, of_other) = sorted(operands, key=lambda pair: GROUP in pair[1])
    options: dict[str, Any] = {
        "on": platform,
        "is_sorted": all(lengths[name] == 1 for name in rows if name != ROW),
    }
    product: Callable[..., jax.Array]
    if GROUP in of_other:
        other = _merge_dims(other, of_other, batch, (GROUP,), inputs, outputs)
        product = functools.partial(times_kernels, dtype=preferred_element_type, **options)
        order = (*batch, *rows, *outputs)
    else:
        other = _merge_dims(other, of_other, batch, rows, outputs)
        product = functools.partial(sums_of_groups, num_groups=lengths[GROUP], **options)
        order = (*batch, GROUP, *inputs, *outputs)
    groups = _compute_group_ids(
        sizes, indices.sizes, {name: lengths[name] for name in (*batch, *rows)}
    )
    x, groups = (
        _merge_dims(x, of_x, batch, rows, inputs),
        _merge_dims(groups, (*batch, *rows), batch, rows),
    )
    with jax.default_matmul_precision(_get_precision_name(precision)):
        result = jax.vmap(product)(x, other, groups)
    result = result.astype(preferred_element_type).reshape([lengths[name] for name in order])
    return result.transpose([order.index(name) for name in indices.result])


def _compute_group_ids(
    sizes: jax.Array, of_sizes: IndexNames, lengths: Mapping[str, int]
) -> jax.Array:
    """The group of each row, with a dim for each of the ``lengths``; E after the last group."""
    ends = jnp.cumsum(sizes, axis=-1, dtype=jnp.int32)[..., None]
    groups = jnp.sum(jnp.arange(lengths[ROW], dtype=jnp.int32) >= ends, axis=-2, dtype=jnp.int32)
    names = (*of_sizes[:-1], ROW)
    in_order = _merge_dims(groups, names, *((name,) * (name in names) for name in lengths))
    return jnp.broadcast_to(in_order, tuple(lengths.values()))


def _merge_dims(x: jax.Array, names: IndexNames, *parts: IndexNames) -> jax.Array:
    """The array whose dims have these names, with one dim for each part."""
    dims = [[names.index(name) for name in part] for part in parts]
    shape = [math.prod(x.shape[dim] for dim in part) for part in dims]
    return x.transpose([dim for part in dims for dim in part]).reshape(shape)


def _get_precision_name(precision: Any) -> str | None:
    """For ``jax.default_matmul_precision``; of the operands' two precisions, the higher one."""
    if isinstance(precision, tuple):
        return max(precision, key=lambda x: x.value).name.lower()
    return None if precision is None else precision.name


_grouped_dot_p = core.Primitive(GROUPED_DOT)
_grouped_dot_p.def_impl(functools.partial(xla.apply_primitive, _grouped_dot_p))
_grouped_dot_p.def_abstract_eval(_abstract_eval)
ad.defjvp(
    _grouped_dot_p,
    lambda tangent, _, right, sizes, **params: grouped_dot(tangent, right, sizes, **params),
    lambda tangent, left, _, sizes, **params: grouped_dot(left, tangent, sizes, **params),
    None,
)
ad.primitive_transposes[_grouped_dot_p] = _transpose_rule
batching.primitive_batchers[_grouped_dot_p] = _batching_rule
mlir.register_lowering(_grouped_dot_p, mlir.lower_fun(_compute_grouped_dot, multiple_results=False))
