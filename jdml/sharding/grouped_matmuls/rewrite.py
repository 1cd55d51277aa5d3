"""Replaces each expert region of a differentiated jaxpr with a ``shard_map``."""

import functools
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn, Var
from jax.sharding import Mesh

from jdml.sharding.constrain import manual_axes
from jdml.sharding.divisibility import count_shards
from jdml.sharding.grouped_matmuls.interpreter import RegionInterpreter
from jdml.sharding.grouped_matmuls.layout import RowLayout, choose_row_layout, get_kernel_position
from jdml.sharding.sequential_vmap import sequential_under_vmap
from jdml.sharding.xla_workarounds.manual_ops import layout_to_spec, unchecked_shard_map
from jdml.sharding.xla_workarounds.sharding_estimate import (
    AxesPerDim,
    ShardingEstimate,
    without_axes,
)
from jdml.tracing.batch_splitting.forms import get_atoms
from jdml.tracing.expert_regions import ExpertRegion, form_regions, has_group_sums, is_routed_matmul
from jdml.tracing.graph import GraphArray
from jdml.tracing.inlining import InlinedJaxpr, has_inlinable_body, rewrite_flat_scopes
from jdml.tracing.interpret import is_plain_call, trace_replacement
from jdml.tracing.primitives import CUSTOM_DERIVATIVES, get_primitive_name
from jdml.tracing.ragged import GROUP, PARTIAL
from jdml.tracing.walk import JaxprT, get_dtype, get_shape

Arrays = list[jax.Array]


def shard_expert_regions(jaxpr: JaxprT, estimate: ShardingEstimate, mesh: Mesh) -> JaxprT:
    """Returns the jaxpr with its regions replaced. ``estimate`` must know its variables."""

    def rewrite(flat: InlinedJaxpr) -> list[JaxprEqn]:
        # The graph has the variables from before inlining.
        arrays = {
            new: estimate.graph.array_by_var.get(old)
            for equation, original in flat.originals.items()
            for new, old in zip(get_atoms(equation), get_atoms(original), strict=True)
            if isinstance(new, Var) and isinstance(old, Var)
        }

        @functools.cache
        def get_layout(matmul: JaxprEqn) -> RowLayout:
            return choose_row_layout(matmul, arrays.get(_get_kernel(matmul)), estimate)

        # Sending the hidden units back and forth would take longer than computing them again.
        operations = form_regions(
            flat.equations, flat.outputs, get_layout, lambda x: bool(get_layout(x).expert_axes)
        )
        equations = []
        for x in operations:
            if isinstance(x, ExpertRegion):
                sharded = _ShardedRegion(x, get_layout(x.matmuls[0]), arrays, estimate, mesh)
                outline = x.matmuls[0].replace(invars=x.invars, outvars=x.outvars)
                equations += trace_replacement(sharded, outline)
            else:
                equations.append(x)
        return equations

    return rewrite_flat_scopes(jaxpr, rewrite, is_routed_matmul, _should_inline)


def _should_inline(equation: JaxprEqn) -> bool:
    # The jaxpr is not differentiated again, so a call such as relu needs no custom rule.
    is_call = is_plain_call(equation) or get_primitive_name(equation) in CUSTOM_DERIVATIVES
    return is_call and has_inlinable_body(equation)


def _get_kernel(matmul: JaxprEqn) -> Any:
    return (*matmul.invars[:2], *matmul.outvars)[get_kernel_position(matmul)]


class _ShardedRegion:
    """A region as a function from the values of its ``invars`` to those of its ``outvars``."""

    def __init__(
        self,
        region: ExpertRegion,
        layout: RowLayout,
        arrays: dict[Var, GraphArray | None],
        estimate: ShardingEstimate,
        mesh: Mesh,
    ) -> None:
        self._region, self._layout, self._mesh = region, layout, mesh

        def estimate_layout(x: Any, whole: Sequence[int]) -> AxesPerDim:
            """Returns the layout of an array, without uneven shards and the dims in ``whole``."""
            array = arrays.get(x) if isinstance(x, Var) else None
            found = estimate.get_layout(array) if array else [()] * len(get_shape(x))
            return tuple(
                () if dim in whole or size % count_shards(axes, mesh) else axes
                for dim, (size, axes) in enumerate(zip(get_shape(x), found, strict=True))
            )

        # For each matmul, the axes of its kernel that stay sharded and those that are gathered.
        self._kernel_axes: dict[JaxprEqn, tuple[AxesPerDim, AxesPerDim]] = {}
        for matmul in region.matmuls:
            whole = [i for i, x in enumerate(_get_kernel_names(matmul)) if x in (GROUP, PARTIAL)]
            self._kernel_axes[matmul] = layout.split_axes(
                estimate_layout(_get_kernel(matmul), whole)
            )
        self._interpreter = RegionInterpreter(
            region,
            {x: without_axes(estimate_layout(x, [0]), layout.row_axes) for x in region.rows},
            {x: sharded for x, (sharded, _) in self._kernel_axes.items()},
        )
        self._products = [x for x in region.matmuls if not has_group_sums(x)]
        sums = {x.outvars[0]: x for x in region.matmuls if has_group_sums(x)}
        self._sums = {x: sums[x] for x in region.outvars if x in sums}
        self._new_rows = [x for x in region.outvars if x not in sums]

    def __call__(self, *operands: jax.Array) -> Arrays:
        region, row_axes = self._region, self._layout.row_axes
        values: dict[Any, jax.Array] = dict(zip(region.invars, operands, strict=True))
        params, groups = region.matmuls[0].params, values[region.matmuls[0].invars[2]]
        num_rows, padding = len(groups), -len(groups) % count_shards(row_axes, self._mesh)

        def pad(x: jax.Array, value: int = 0) -> jax.Array:
            widths = [(0, padding)] + [(0, 0)] * (x.ndim - 1)
            return jnp.pad(x, widths, constant_values=value) if padding else x

        shared = {
            y: None
            for x, positions in region.equations.items()
            for i, y in enumerate(x.invars)
            if isinstance(y, Var) and i not in positions and not is_routed_matmul(x)
        }
        # A kernel that several matmuls use in the same way enters once, and is gathered once.
        kernels = {self._get_kernel_key(x): x for x in self._products}
        arguments = (
            [pad(values[x]) for x in region.rows],
            pad(groups, params["num_groups"]),
            [values[_get_kernel(x)] for x in kernels.values()],
            [values[x] for x in shared],
        )
        in_specs = (
            [self._get_row_spec(x) for x in region.rows],
            layout_to_spec((row_axes,)),
            [layout_to_spec(self._get_kernel_layout(x)) for x in kernels.values()],
            jax.P(),
        )
        # Each result has a leading dim of partial sums. XLA can then reduce-scatter them.
        shardings = self._interpreter.shardings
        out_specs = (
            [jax.P(shardings[x].unreduced or None, *self._get_row_spec(x)) for x in self._new_rows],
            [layout_to_spec(self._get_sum_layout(x)) for x in self._sums.values()],
        )

        def on_device(rows: Arrays, groups: jax.Array, stored: Arrays, others: Arrays) -> Any:
            gathered = dict(zip(kernels, map(self._gather, kernels.values(), stored), strict=True))
            local = {x: gathered[self._get_kernel_key(x)] for x in self._products}
            run = functools.partial(self._run, dict(zip(shared, others, strict=True)), local)
            results = params["backend"].map_rows(
                run,
                rows,
                groups,
                num_groups=params["num_groups"],
                sum_dtypes=list(map(get_dtype, self._sums)),
                is_sorted=params["is_sorted"],
                axes=self._layout.expert_axes,
            )
            return jax.tree.map(lambda x: x[None], results)

        axes = set(self._mesh.axis_names) - manual_axes()
        sharded = sequential_under_vmap(on_device)
        rows, sums = unchecked_shard_map(sharded, self._mesh, axes, in_specs, out_specs)(*arguments)
        results = {x: _add_up(y)[:num_rows] for x, y in zip(self._new_rows, rows, strict=True)}
        for (x, matmul), partials in zip(self._sums.items(), sums, strict=True):
            results[x] = partials if "partial_axes" in matmul.params else _add_up(partials)
        return [results[x] for x in region.outvars]

    def _run(
        self,
        shared: dict[Var, jax.Array],
        kernels: dict[JaxprEqn, jax.Array],
        matmul: Callable[..., jax.Array],
        is_filled: jax.Array,
        rows: Arrays,
    ) -> tuple[Arrays, Arrays]:
        values = self._interpreter.run(shared, kernels, matmul, is_filled, rows)
        return [values[x] for x in self._new_rows], [values[x] for x in self._sums]

    def _get_row_spec(self, rows: Var) -> jax.P:
        _, *features = self._interpreter.shardings[rows].layout
        return layout_to_spec((self._layout.row_axes, *features))

    def _get_kernel_key(self, matmul: JaxprEqn) -> Any:
        return id(_get_kernel(matmul)), self._get_kernel_layout(matmul)

    def _get_kernel_layout(self, matmul: JaxprEqn) -> AxesPerDim:
        """Returns the layout in which a kernel enters, after any cast and before its all-gather."""
        dims = zip(_get_kernel_names(matmul), *self._kernel_axes[matmul], strict=True)
        return tuple(self._layout.expert_axes if x == GROUP else a + b for x, a, b in dims)

    def _get_sum_layout(self, matmul: JaxprEqn) -> AxesPerDim:
        dims = zip(_get_kernel_names(matmul), self._kernel_axes[matmul][0], strict=True)
        kernel = (self._layout.expert_axes if x == GROUP else a for x, a in dims if x != PARTIAL)
        return (matmul.params.get("partial_axes", self._layout.partial_axes), *kernel)

    def _gather(self, matmul: JaxprEqn, kernel: jax.Array) -> jax.Array:
        for dim, axes in enumerate(self._kernel_axes[matmul][1]):
            kernel = jax.lax.all_gather(kernel, axes, axis=dim, tiled=True) if axes else kernel
        return kernel


def _get_kernel_names(matmul: JaxprEqn) -> tuple[str, ...]:
    return matmul.params["indices"][get_kernel_position(matmul)]


def _add_up(partials: jax.Array) -> jax.Array:
    return partials[0] if len(partials) == 1 else jax.lax.reduce_sum(partials, (0,))
