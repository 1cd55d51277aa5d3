"""Calls a kernel, which XLA cannot partition, on each device's shards, without sharding rules.

The call is one equation of the traced program, with the primitive ``jdml_kernel``. The first dims
of its arrays, such as samples and heads, are independent: any split of them over devices is right.
The analysis of a loss therefore sees through it. The mesh axes of these dims come from

- the pass of ``make_step`` and ``jit_step`` that constrains activations (:func:`placed`), and
- a surrounding ``vmap(spmd_axis_name=...)``, for the dim that it adds.

The kernel then runs in a ``shard_map``. Under a plain ``jax.jit`` nobody names the axes, so the
compiler takes them from the operands (``custom_partitioning``). The compiler for TPUs lacks that,
and partitions an implementation in XLA's operations instead. The implementation is chosen when the
program is lowered, because only then are the devices known.

The dim after the independent ones numbers positions. The pass may split it too, and the devices
then exchange positions for heads around the kernel (``kernel_exchange``).
"""

import dataclasses
import functools
from collections.abc import Callable, Sequence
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
from jdml.sharding.divisibility import count_shards, entry_to_axes
from jdml.sharding.kernel_exchange import (
    is_sequence_sharded,
    pad_dim_to_multiple,
    with_sequence_exchange,
)
from jdml.sharding.platforms import first_device
from jdml.sharding.region import unify_varying_axes
from jdml.sharding.rules import axes_to_entry

AxesByDim = tuple[tuple[str, ...], ...]
"""The mesh axes that split each independent dim."""


class Kernel(Protocol):
    """A computation with independent leading dims. Equal kernels are lowered once.

    The first operand has every such dim in full. Another operand may have size 1 in one, and is
    then broadcast; a result with size 1 is a sum over the dim.
    """

    def results(self, *operands: PyTree) -> Sequence[jax.ShapeDtypeStruct]:
        """The shapes of the results."""

    def is_custom_call(self, device: Any, *operands: PyTree) -> bool:
        """Whether ``run`` on this device needs its own shards, because it is no XLA program."""

    def run(self, device: Any, on_shards: bool, *operands: PyTree) -> Sequence[jax.Array]:
        """Computes the results; with XLA's operations alone unless ``on_shards``."""


def call_kernel(kernel: Kernel, num_dims: int, *operands: PyTree) -> list[jax.Array]:
    """The kernel's results, for operands whose first ``num_dims`` dims are independent.

    It has no derivative: call it in both passes of a ``jax.custom_vjp``.
    """
    arrays, tree = jax.tree.flatten(operands)
    unplaced = {"axes": ((),) * num_dims, "mesh": None, "positions_axis": None}
    return _kernel_p.bind(*unify_varying_axes(*arrays), kernel=kernel, tree=tree, **unplaced)


def assign_kernel_axes(
    equation: JaxprEqn, mesh: Mesh, spec: P, positions_axis: str | None = None
) -> JaxprEqn:
    """The equation of a kernel, with its independent dims split as in its first operand's spec."""
    # A dim keeps the axes of a vmap(spmd_axis_name=...) in the model.
    pairs = zip(equation.params["axes"], spec, strict=False)
    axes = tuple(old or entry_to_axes(entry) for old, entry in pairs)
    place = {"axes": axes, "mesh": mesh, "positions_axis": positions_axis}
    return equation.replace(params=equation.params | place)


def _abstract_eval(*types: Any, kernel: Kernel, tree: Any, **_: Any) -> list[Any]:
    # Updating the first operand's type keeps its mesh, and the axes over which it varies.
    like = types[0].update(sharding=types[0].sharding.update(spec=P()), weak_type=False)
    results = kernel.results(*tree.unflatten(types))
    return [like.update(shape=x.shape, dtype=x.dtype) for x in results]


def _batching_rule(
    mapped: Any, arrays: Sequence[jax.Array], dims: Sequence[int | None], **params: Any
) -> tuple[list[jax.Array], list[int | None]]:
    """The rule for ``vmap``: the mapped dim becomes one more independent dim."""
    if all(dim is None for dim in dims):
        results = _kernel_p.bind(*arrays, **params)
        return results, [None] * len(results)

    def in_front(x: jax.Array, dim: int | None) -> jax.Array:
        if dim is not None:
            return jnp.moveaxis(x, dim, 0)
        # Each element has its own gradient of a shared array of floats. Masks have none.
        size = mapped.size if jnp.issubdtype(x.dtype, jnp.floating) else 1
        return jnp.broadcast_to(x, (size, *x.shape))

    params["axes"] = (entry_to_axes(mapped.spmd_name), *params["axes"])
    results = _kernel_p.bind(*unify_varying_axes(*map(in_front, arrays, dims)), **params)
    return results, [0] * len(results)


def _reject_jvp(*_: Any, **__: Any) -> None:
    raise ValueError(
        "fused attention has first derivatives in reverse mode only. For others use "
        "jax.nn.dot_product_attention, without fuse_attention."
    )


def _lower(
    context: Any,
    *values: Any,
    kernel: Kernel,
    tree: Any,
    axes: AxesByDim,
    mesh: Mesh | None,
    positions_axis: str | None,
) -> Any:
    """The rule for lowering; ``mesh`` is None unless the equation was :func:`placed`."""
    operands, results = context.avals_in, context.avals_out
    current, manual = jax.sharding.get_abstract_mesh(), manual_axes()
    # Under a plain jit only the types of the operands know the mesh.
    meshes = (mesh, current, *(x.sharding.mesh for x in operands))
    known = next((x for x in meshes if x is not None and not x.empty), current)
    device = _device(context, known)
    around = current if manual else known  # a nested region uses the surrounding mesh

    def run(on_shards: bool, *arrays: jax.Array) -> list[jax.Array]:
        return list(kernel.run(device, on_shards, *tree.unflatten(arrays)))

    function: Callable[..., Any] = functools.partial(run, True)
    free = {axis for axis in around.axis_names if axis not in manual}
    # libtpu cannot compile custom_partitioning, and it fails in a partly manual region.
    can_partition = "tpu" not in (device.platform, *context.module_context.platforms) and not manual
    if around.empty or not free:
        # Without a mesh there are several devices if only a jit's results are sharded.
        num_devices = getattr(context.module_context.axis_context, "num_devices", 1)
        function = functools.partial(run, num_devices == 1)
    elif positions_axis is not None:
        split = _SequenceKernelSharding(around, axes, operands, results, positions_axis)
        function = split.in_shard_map(function)
    elif mesh is not None or all(around.shape[axis] == 1 for axis in free.difference(*axes)):
        function = _KernelSharding(around, axes, operands, results).in_shard_map(function)
    elif can_partition and kernel.is_custom_call(device, *tree.unflatten(operands)):
        function = _with_custom_partitioning(function, len(axes), operands, results)
    else:  # XLA partitions its own operations
        function = functools.partial(run, False)
    return mlir.lower_fun(function)(_with_mesh(context, around), *values)


def _device(context: Any, mesh: Any) -> Any:
    """A device of the program. One with a GPU may still initialize its model on the CPU."""
    is_for_cpu = tuple(context.module_context.platforms) == ("cpu",)
    return jax.local_devices(backend="cpu")[0] if is_for_cpu else first_device(mesh)


def _with_mesh(context: Any, mesh: Any) -> Any:
    """The context with the mesh, which ``custom_partitioning`` needs to translate shardings.

    It also wants devices, but only counts them. JAX would supply the real ones only to a program
    without a second mesh, such as the same one with Explicit axes. cuDNN's call uses it too.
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
        self, mesh: Any, axes: AxesByDim, operands: Sequence[Any], results: Sequence[Any]
    ) -> None:
        self.mesh, self.results = mesh, results
        self.axes = [
            names if size > 1 and size % count_shards(names, mesh) == 0 else ()
            for names, size in zip(axes, operands[0].shape, strict=False)
        ]
        self.operand_specs = tuple(map(self._spec, operands))
        self.result_specs = list(map(self._spec, results))

    def _spec(self, array: Any) -> P:
        pairs = zip(self.axes, array.shape, strict=False)
        return P(*(axes_to_entry(names) if size > 1 else None for names, size in pairs))

    def with_psum(self, function: Callable[..., Any]) -> Callable[..., Any]:
        """``function`` of shards, with its results summed over the split dims that they lack."""

        def total(x: jax.Array, whole: Any) -> jax.Array:
            pairs = zip(self.axes, whole.shape, strict=False)
            over = tuple(axis for names, size in pairs if size == 1 for axis in names)
            return jax.lax.psum(x.astype(jnp.float32), over).astype(x.dtype) if over else x

        return lambda *shards: list(map(total, function(*shards), self.results))

    def in_shard_map(self, function: Callable[..., Any]) -> Callable[..., Any]:
        """``function`` of whole arrays; it runs with all axes manual."""
        return jax.shard_map(
            self.with_psum(function),
            mesh=self.mesh,
            in_specs=self.operand_specs,
            out_specs=self.result_specs,
            axis_names=set(self.mesh.axis_names) - manual_axes(),
            check_vma=False,
        )


class _SequenceKernelSharding(_KernelSharding):
    """Also splits the positions over an axis; lengths that it does not divide are padded."""

    def __init__(
        self, mesh: Any, axes: AxesByDim, operands: Sequence[Any], results: Sequence[Any], axis: str
    ) -> None:
        self.operands, self.axis = operands, axis
        super().__init__(mesh, axes, operands, results)

    def _spec(self, array: Any) -> P:
        spec = super()._spec(array)
        return P(*spec, self.axis) if is_sequence_sharded(array) else spec

    def in_shard_map(self, function: Callable[..., Any]) -> Callable[..., Any]:
        dim, parts = len(self.axes), self.mesh.shape[self.axis]
        exchanging = with_sequence_exchange(function, self.axis, dim, self.operands, self.results)
        mapped = super().in_shard_map(exchanging)

        def call(*arrays: jax.Array) -> list[jax.Array]:
            padded = (
                pad_dim_to_multiple(x, dim, parts) if is_sequence_sharded(x) else x for x in arrays
            )
            pairs = zip(mapped(*padded), self.results, strict=True)
            return [jax.lax.slice_in_dim(x, 0, whole.shape[dim], axis=dim) for x, whole in pairs]

        return call


def _with_custom_partitioning(
    function: Callable[..., Any], num_dims: int, operands: Sequence[Any], results: Sequence[Any]
) -> Callable[..., Any]:
    """``function`` on shards whose independent dims are split as those of the first operand."""

    def partition(mesh: Mesh, shapes: Sequence[Any], _: Any) -> tuple[Any, ...]:
        spec = getattr(shapes[0].sharding, "spec", ())
        split = _KernelSharding(mesh, tuple(map(entry_to_axes, spec[:num_dims])), operands, results)
        specs = (split.result_specs, split.operand_specs)
        shardings = jax.tree.map(lambda spec: NamedSharding(mesh, spec), specs)
        return mesh, split.with_psum(function), *shardings

    # In the rule, arrays share the names of their independent dims. All other dims stay whole.
    whole: list[str] = []

    def names(array: Any) -> str:
        found = []
        for dim, size in enumerate(array.shape):
            if dim < num_dims and size > 1:
                found.append(f"split{dim}")
            else:
                whole.append(f"whole{len(whole)}")
                found.append(whole[-1])
        return " ".join(found)

    rule = f"{', '.join(map(names, operands))} -> {', '.join(map(names, results))}"
    # The jit holds the kernel's constants, which custom_partitioning refuses.
    call = custom_partitioning(jax.jit(function))
    call.def_partition(partition, sharding_rule=rule, need_replication_factors=tuple(whole))
    return call


_kernel_p = core.Primitive("jdml_kernel")
_kernel_p.multiple_results = True
_kernel_p.def_impl(functools.partial(xla.apply_primitive, _kernel_p))
_kernel_p.def_abstract_eval(_abstract_eval)
ad.primitive_jvps[_kernel_p] = _reject_jvp
batching.fancy_primitive_batchers[_kernel_p] = _batching_rule
mlir.register_lowering(_kernel_p, _lower)
