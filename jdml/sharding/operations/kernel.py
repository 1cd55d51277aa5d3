"""A JAX primitive that runs a custom kernel, such as fused attention, on each device's shards.

XLA cannot partition a custom kernel. :func:`call_kernel` therefore wraps it in the primitive
``jdml_kernel``, and declares its leading dims (such as batch and heads) *independent*: the kernel
gives the right result however they are sharded. The automatic sharding analysis can follow these
dims through the call, so the model needs no sharding rules. Their mesh axes come from

- the sharding pass of ``make_step`` and ``jit_step`` (:func:`assign_kernel_axes`), and
- a surrounding ``vmap(spmd_axis_name=...)``, for the dim that it adds.

The kernel is then lowered inside a ``shard_map``. Under a plain ``jax.jit`` no axes are assigned,
so the compiler derives them from the operands (``custom_partitioning``). The TPU compiler does not
support that, and partitions a fallback written in ordinary XLA operations instead. The choice is
made during lowering, because only then are the devices known.

The dim after the independent dims is the sequence. If the pass shards it too, over
``positions_axis``, all-to-alls reshard from sequence to heads around the kernel
(``kernel_exchange``).
"""

import dataclasses
import functools
from collections.abc import Callable, Container, Sequence
from typing import Any, Protocol

import jax
import jax.numpy as jnp
from jax.experimental.custom_partitioning import custom_partitioning
from jax.extend import core
from jax.extend.core import JaxprEqn
from jax.interpreters import ad, batching, mlir, xla
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from jdml._typing import PyTree
from jdml.sharding.constrain import manual_axes
from jdml.sharding.operations.kernel_exchange import (
    RepeatedKeys,
    is_sequence_sharded,
    pad_dim_to_multiple,
    with_sequence_exchange,
)
from jdml.sharding.operations.region import unify_varying_axes
from jdml.sharding.platforms import first_device
from jdml.sharding.rules import axes_to_entry
from jdml.sharding.trees.divisibility import count_shards, entry_to_axes

AxesByDim = tuple[tuple[str, ...], ...]
"""The mesh axes that shard each independent dim."""


class Kernel(Protocol):
    """A computation with independent leading dims. Equal kernels are lowered once.

    The first operand has every such dim in full. Another operand may have size 1 in one, and is
    then broadcast; a result with size 1 is a sum over the dim.
    """

    @property
    def repeated_keys(self) -> RepeatedKeys:
        """The copies of heads in the second and third operand, for ``kernel_exchange``."""

    @property
    def shareable_operands(self) -> Container[int]:
        """The positions of the float operands that ``vmap`` need not broadcast in full."""

    def results(self, *operands: PyTree) -> Sequence[jax.ShapeDtypeStruct]:
        """Returns the shapes of the results."""

    def is_custom_call(self, device: Any, *operands: PyTree) -> bool:
        """Checks whether ``run`` uses a custom call on this device, which XLA cannot partition."""

    def run(self, device: Any, on_shards: bool, *operands: PyTree) -> Sequence[jax.Array]:
        """Computes the results. Unless ``on_shards`` is True, it may use only plain XLA ops."""

    def run_differentiably(self, *operands: PyTree) -> Sequence[jax.Array]:
        """Computes the results in plain JAX. A call of the kernel has the derivatives of this."""


class LinearKernel(Kernel, Protocol):
    """A kernel that computes a tangent, which reverse mode transposes."""

    def transpose(
        self,
        call: Callable[..., list[jax.Array]],
        cotangents: Sequence[jax.Array],
        *operands: PyTree,
    ) -> Sequence[jax.Array]:
        """Returns the cotangents of those operands that are undefined primals.

        ``call(kernel, *operands)`` calls another kernel with the same independent dims.
        """


def call_kernel(kernel: Kernel, num_dims: int, *operands: PyTree) -> list[jax.Array]:
    """Calls ``kernel`` on operands whose first ``num_dims`` dims are independent.

    Its derivatives do not use the kernel. For a faster gradient, call it in a custom rule.
    """
    unassigned = {"axes": ((),) * num_dims, "mesh": None, "positions_axis": None}
    return _bind(kernel, *operands, **unassigned)


def _bind(kernel: Kernel, *operands: PyTree, **sharding: Any) -> list[jax.Array]:
    arrays, tree = jax.tree.flatten(operands)
    return _kernel_p.bind(*unify_varying_axes(*arrays), kernel=kernel, tree=tree, **sharding)


def assign_kernel_axes(
    equation: JaxprEqn, mesh: Mesh, spec: P, positions_axis: str | None = None
) -> JaxprEqn:
    """Returns the kernel equation with mesh axes taken from ``spec``, its first operand's spec."""
    # Axes already assigned by a vmap(spmd_axis_name=...) in the model take precedence.
    pairs = zip(equation.params["axes"], spec, strict=False)
    axes = tuple(old or entry_to_axes(entry) for old, entry in pairs)
    assignment = {"axes": axes, "mesh": mesh, "positions_axis": positions_axis}
    return equation.replace(params=equation.params | assignment)


def _abstract_eval(*types: Any, kernel: Kernel, tree: Any, **_: Any) -> list[Any]:
    # Updating the first operand's type keeps its mesh, and the axes over which it varies.
    like = types[0].update(sharding=types[0].sharding.update(spec=P()), weak_type=False)
    results = kernel.results(*tree.unflatten(types))
    return [like.update(shape=x.shape, dtype=x.dtype) for x in results]


def _batching_rule(
    mapped: Any, arrays: Sequence[jax.Array], dims: Sequence[int | None], **params: Any
) -> tuple[list[jax.Array], list[int | None]]:
    """Implements ``vmap`` by making the mapped dim one more independent dim."""
    if all(dim is None for dim in dims):
        results = _kernel_p.bind(*arrays, **params)
        return results, [None] * len(results)

    def move_to_front(position: int, x: jax.Array, dim: int | None) -> jax.Array:
        if dim is not None:
            return jnp.moveaxis(x, dim, 0)
        # An unmapped float array is broadcast in full, because each mapped element has a separate
        # gradient for it. Masks have no gradient, so size 1 is enough.
        is_mask = not jnp.issubdtype(x.dtype, jnp.floating)
        is_shared = is_mask or position in params["kernel"].shareable_operands
        return jnp.broadcast_to(x, (1 if is_shared else mapped.size, *x.shape))

    params["axes"] = (entry_to_axes(mapped.spmd_name), *params["axes"])
    moved = map(move_to_front, range(len(arrays)), arrays, dims)
    results = _kernel_p.bind(*unify_varying_axes(*moved), **params)
    return results, [0] * len(results)


def _jvp_rule(
    arrays: Sequence[jax.Array], tangents: Sequence[Any], **params: Any
) -> tuple[list[jax.Array], list[jax.Array]]:
    """Takes the results from the kernel, and their tangents from ``run_differentiably``."""
    nonzero = {i: tangent for i, tangent in enumerate(tangents) if type(tangent) is not ad.Zero}

    def run(perturbed: dict[int, jax.Array]) -> list[jax.Array]:
        operands = params["tree"].unflatten(perturbed.get(i, x) for i, x in enumerate(arrays))
        return list(params["kernel"].run_differentiably(*operands))

    _, result_tangents = jax.jvp(run, ({i: arrays[i] for i in nonzero},), (nonzero,))
    return _kernel_p.bind(*arrays, **params), result_tangents


def _transpose_rule(
    cotangents: Sequence[Any], *arrays: Any, kernel: LinearKernel, tree: Any, **sharding: Any
) -> list[jax.Array | None]:
    if all(type(cotangent) is ad.Zero for cotangent in cotangents):
        return [None] * len(arrays)
    call = functools.partial(_bind, **sharding)
    cotangents = list(map(ad.instantiate_zeros, cotangents))
    gradients = iter(kernel.transpose(call, cotangents, *tree.unflatten(arrays)))
    return [next(gradients) if ad.is_undefined_primal(x) else None for x in arrays]


def _lower(
    context: Any,
    *values: Any,
    kernel: Kernel,
    tree: Any,
    axes: AxesByDim,
    mesh: Mesh | None,
    positions_axis: str | None,
) -> Any:
    """Lowers the primitive; ``mesh`` is None unless :func:`assign_kernel_axes` has set it.

    The first case that applies determines how the kernel runs:

    1. No mesh, or only manual axes: directly, but as plain XLA ops if XLA must still partition it.
    2. The sequence is sharded: in a ``shard_map``, between all-to-alls.
    3. The sharding pass has run, or all unassigned axes have size 1: in a ``shard_map``.
    4. It is a custom call: through ``custom_partitioning``, where that is supported.
    5. Otherwise: as plain XLA ops, which XLA partitions.
    """
    operands, results = context.avals_in, context.avals_out
    current, manual = jax.sharding.get_abstract_mesh(), manual_axes()
    # Under a plain jit only the types of the operands know the mesh.
    meshes = (mesh, current, *(x.sharding.mesh for x in operands))
    known_mesh = next((x for x in meshes if x is not None and not x.empty), current)
    device = _device(context, known_mesh)
    active_mesh = current if manual else known_mesh  # a nested region uses the surrounding mesh

    def run(on_shards: bool, *arrays: jax.Array) -> list[jax.Array]:
        return list(kernel.run(device, on_shards, *tree.unflatten(arrays)))

    function: Callable[..., Any] = functools.partial(run, True)
    auto_axes = {axis for axis in active_mesh.axis_names if axis not in manual}
    # libtpu cannot compile custom_partitioning, and it fails in a partly manual region.
    can_partition = "tpu" not in (device.platform, *context.module_context.platforms) and not manual
    if active_mesh.empty or not auto_axes:
        # Even without a mesh the program can span several devices, if only the outputs of the jit
        # are sharded.
        num_devices = getattr(context.module_context.axis_context, "num_devices", 1)
        function = functools.partial(run, num_devices == 1)
    elif positions_axis is not None:
        sharding = _SequenceKernelSharding(
            active_mesh, axes, operands, results, positions_axis, kernel
        )
        function = sharding.in_shard_map(function)
    elif mesh is not None or all(
        active_mesh.shape[axis] == 1 for axis in auto_axes.difference(*axes)
    ):
        function = _KernelSharding(active_mesh, axes, operands, results).in_shard_map(function)
    elif can_partition and kernel.is_custom_call(device, *tree.unflatten(operands)):
        function = _with_custom_partitioning(function, len(axes), operands, results)
    else:  # XLA partitions its own operations
        function = functools.partial(run, False)
    return mlir.lower_fun(function)(_with_mesh(context, active_mesh), *values)


def _device(context: Any, mesh: Any) -> Any:
    """Returns a device that the program targets; a GPU job may initialize its model on the CPU."""
    is_for_cpu = tuple(context.module_context.platforms) == ("cpu",)
    return jax.local_devices(backend="cpu")[0] if is_for_cpu else first_device(mesh)


def _with_mesh(context: Any, mesh: Any) -> Any:
    """Returns the lowering context with the mesh and devices that ``custom_partitioning`` needs.

    ``custom_partitioning``, which cuDNN's attention also uses, needs the mesh to translate
    shardings. It only counts the devices, so placeholders suffice. JAX would supply the real
    devices only if the program had no second mesh, such as a copy with Explicit axes.
    """
    module, axes = context.module_context, context.module_context.axis_context
    if not hasattr(axes, "num_devices"):  # inside a shard_map, which has its mesh
        return context
    axes = dataclasses.replace(
        axes,
        abstract_mesh=None if mesh.empty else mesh.abstract_mesh,
        device_assignment=(jax.local_devices()[0],) * axes.num_devices,
    )
    return context.replace(module_context=module.replace(axis_context=axes))


class _KernelSharding:
    """The specs of a kernel's operands and results, for the axes on its independent dims."""

    def __init__(
        self,
        mesh: Any,
        axes: AxesByDim,
        operands: Sequence[Any],
        results: Sequence[Any],
        pads: bool = True,
    ) -> None:
        self.mesh, self.results = mesh, results
        self.axes = []
        for dim, (names, size) in enumerate(zip(axes, operands[0].shape, strict=False)):
            # An uneven dim is padded, unless a result is a sum over it.
            can_pad = pads and all(result.shape[dim] == size for result in results)
            is_shardable = size > 1 and (can_pad or size % count_shards(names, mesh) == 0)
            self.axes.append(names if is_shardable else ())
        self.operand_specs = tuple(map(self._spec, operands))
        self.result_specs = list(map(self._spec, results))

    def _spec(self, array: Any) -> P:
        pairs = zip(self.axes, array.shape, strict=False)
        return P(*(axes_to_entry(names) if size > 1 else None for names, size in pairs))

    def with_psum(self, function: Callable[..., Any]) -> Callable[..., Any]:
        """Wraps a per-shard function to ``psum`` results that have size 1 in a sharded dim."""

        def reduce(x: jax.Array, global_type: Any) -> jax.Array:
            pairs = zip(self.axes, global_type.shape, strict=False)
            sum_axes = tuple(axis for names, size in pairs if size == 1 for axis in names)
            return jax.lax.psum(x.astype(jnp.float32), sum_axes).astype(x.dtype) if sum_axes else x

        return lambda *shards: list(map(reduce, function(*shards), self.results))

    def in_shard_map(self, function: Callable[..., Any]) -> Callable[..., Any]:
        """Wraps a per-shard function in a ``shard_map`` in which all mesh axes are manual."""
        mapped = jax.shard_map(
            self.with_psum(function),
            mesh=self.mesh,
            in_specs=self.operand_specs,
            out_specs=self.result_specs,
            axis_names=set(self.mesh.axis_names) - manual_axes(),
            check_vma=False,
        )

        def call(*arrays: jax.Array) -> list[jax.Array]:
            padded = mapped(*map(self._pad, arrays, self.operand_specs))
            pairs = zip(padded, self.results, strict=True)
            return [x[tuple(map(slice, global_type.shape))] for x, global_type in pairs]

        return call

    def _pad(self, x: jax.Array, spec: P) -> jax.Array:
        for dim, entry in enumerate(spec):
            x = pad_dim_to_multiple(x, dim, count_shards(entry, self.mesh))
        return x


class _SequenceKernelSharding(_KernelSharding):
    """A kernel sharding that also shards the sequence over ``axis``."""

    def __init__(
        self,
        mesh: Any,
        axes: AxesByDim,
        operands: Sequence[Any],
        results: Sequence[Any],
        axis: str,
        kernel: Kernel,
    ) -> None:
        self.repeated_keys = kernel.repeated_keys
        self.operands, self.axis = operands, axis
        super().__init__(mesh, axes, operands, results)

    def _spec(self, array: Any) -> P:
        spec = super()._spec(array)
        return P(*spec, self.axis) if is_sequence_sharded(array) else spec

    def in_shard_map(self, function: Callable[..., Any]) -> Callable[..., Any]:
        exchanging = with_sequence_exchange(
            function, self.axis, len(self.axes), self.operands, self.results, self.repeated_keys
        )
        return super().in_shard_map(exchanging)


def _with_custom_partitioning(
    function: Callable[..., Any], num_dims: int, operands: Sequence[Any], results: Sequence[Any]
) -> Callable[..., Any]:
    """Wraps ``function`` so that XLA shards its independent dims like the first operand's."""

    def partition(mesh: Mesh, shapes: Sequence[Any], _: Any) -> tuple[Any, ...]:
        spec = getattr(shapes[0].sharding, "spec", ())
        sharding = _KernelSharding(
            mesh, tuple(map(entry_to_axes, spec[:num_dims])), operands, results, pads=False
        )
        specs = (sharding.result_specs, sharding.operand_specs)
        shardings = jax.tree.map(lambda spec: NamedSharding(mesh, spec), specs)
        return mesh, sharding.with_psum(function), *shardings

    # In the einsum-like sharding rule, all arrays use the same factor names for their independent
    # dims. Every other dim gets a unique factor, which must be replicated.
    replicated: list[str] = []

    def format_factors(array: Any) -> str:
        factors = []
        for dim, size in enumerate(array.shape):
            if dim < num_dims and size > 1:
                factors.append(f"split{dim}")
            else:
                replicated.append(f"whole{len(replicated)}")
                factors.append(replicated[-1])
        return " ".join(factors)

    rule = (
        f"{', '.join(map(format_factors, operands))} -> {', '.join(map(format_factors, results))}"
    )
    # The jit holds the kernel's constants, which custom_partitioning rejects.
    call = custom_partitioning(jax.jit(function))
    call.def_partition(partition, sharding_rule=rule, need_replication_factors=tuple(replicated))
    return call


_kernel_p = core.Primitive("jdml_kernel")
_kernel_p.multiple_results = True
_kernel_p.def_impl(functools.partial(xla.apply_primitive, _kernel_p))
_kernel_p.def_abstract_eval(_abstract_eval)
ad.primitive_jvps[_kernel_p] = _jvp_rule
ad.primitive_transposes[_kernel_p] = _transpose_rule
batching.fancy_primitive_batchers[_kernel_p] = _batching_rule
mlir.register_lowering(_kernel_p, _lower)
