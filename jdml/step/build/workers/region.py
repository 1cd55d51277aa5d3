"""The ``shard_map`` in which each worker runs its own code, and the search for per-worker state.

Some leaves of the state differ between workers, such as the parameters in local SGD. They are
stored with a worker dim that is sharded over the worker axis. All other leaves are stored once. A
tree of flags tells the two kinds apart.

Users need not declare the flags. Inside ``shard_map``, JAX's types show which values vary over an
axis, so ``find_per_worker_leaves`` traces the optimizer update until the flags stop changing. If
several mesh axes form the workers, a leaf that varies over any of them is stored for every worker.
"""

import contextlib
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.sharding import Mesh, PartitionSpec

from jdml._typing import PyTree
from jdml.communicate.summed_gradients import allow_invariant_inputs
from jdml.communicate.wire import mark_varying, varies
from jdml.compiler.gradient_passes.differentiation import WorkerAxis
from jdml.sharding.paths import leaves_with_paths
from jdml.sharding.platforms import platform
from jdml.sharding.trees.divisibility import count_shards, entry_to_axes


class WorkerRegion(NamedTuple):
    """A ``shard_map`` that is manual over the worker axis (or axes).

    If a worker is a single device, :meth:`run` also makes the other axes manual, where it can.
    If ``axis`` is ``()``, there are no workers, and functions are called directly.
    """

    mesh: Mesh
    axis: WorkerAxis

    def run(
        self,
        f: Callable[..., PyTree],
        args: PyTree,
        arg_flags: PyTree,
        out_flags: PyTree,
        updated: Sequence[int] = (),
    ) -> PyTree:
        """Runs ``f(*args)`` on every worker.

        Args:
          f: The function of one worker, which sees no worker dims.
          args: Its arguments.
          arg_flags: A prefix tree of ``args``, with True for the leaves that have a worker dim.
          out_flags: Likewise, with True for the outputs that should get one.
          updated: Indices of the arguments for which ``f`` returns new values that should reuse
            their buffers.
        """
        arg_flags = jax.tree.broadcast(arg_flags, args)

        def body(*stacked: PyTree) -> PyTree:
            unstacked = self.unstack(stacked, arg_flags)
            for i in updated:
                unstacked[i] = jax.tree.map(
                    lambda x, flag: self.prevent_fusion(x) if flag else x,
                    unstacked[i],
                    arg_flags[i],
                )
            outputs = f(*unstacked)
            return jax.tree.map(
                lambda x, flag: (
                    self.prevent_fusion(mark_varying(x, self.axis))[None] if flag else x
                ),
                outputs,
                jax.tree.broadcast(out_flags, outputs),
            )

        # JAX constrains the result of every operation beside an automatic axis, even one of size 1,
        # which can double the time to compile. Only code that names such an axis needs it.
        if self.axis and count_shards(self.axis, self.mesh) == self.mesh.size:
            with contextlib.suppress(ValueError):
                return self._shard_map(body, arg_flags, out_flags, self.mesh.axis_names)(*args)
        return self._shard_map(body, arg_flags, out_flags, self.axis)(*args)

    def trace(
        self,
        f: Callable[..., PyTree],
        args: PyTree,
        arg_flags: PyTree,
        along: WorkerAxis | None = None,
    ) -> tuple[PyTree, PyTree]:
        """Returns ``(shapes on one worker, flags)`` for the outputs of ``f``, without running it.

        A flag is True if the output varies over the axes ``along``, by default all worker axes.
        """
        arg_flags = jax.tree.broadcast(arg_flags, args)
        seen: list[PyTree] = []

        def body(*stacked: PyTree) -> tuple[()]:
            outputs = f(*self.unstack(stacked, arg_flags))
            seen.append(jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype), outputs))
            seen.append(jax.tree.map(lambda x: varies(x, along or self.axis), outputs))
            return ()

        mapped = self._shard_map(body, arg_flags, (), self.axis)
        num_workers = count_shards(self.axis, self.mesh)
        jax.eval_shape(mapped, *stack_shapes(args, arg_flags, num_workers))
        shapes, flags = seen
        return shapes, flags

    def _shard_map(
        self, body: Callable[..., PyTree], arg_flags: PyTree, out_flags: PyTree, manual: WorkerAxis
    ) -> Any:
        if not self.axis:  # shard_map would treat an empty set of axes as all axes
            return body
        in_specs, out_specs = jax.tree.map(
            lambda flag: PartitionSpec(self.axis) if flag else PartitionSpec(),
            (arg_flags, out_flags),
        )
        # jdml's collectives check that their inputs vary over the workers. The first traces of
        # `find_per_worker_leaves` would fail that check, because no state is flagged yet.
        return jax.shard_map(
            allow_invariant_inputs()(body),
            mesh=self.mesh,
            in_specs=in_specs,
            out_specs=out_specs,
            axis_names=set(entry_to_axes(manual)),
        )

    def unstack(self, stacked: PyTree, flags: PyTree) -> list[PyTree]:
        """Removes the worker dim, which has size 1 inside the region, from the flagged leaves."""
        return list(
            jax.tree.map(lambda x, flag: jax.lax.squeeze(x, (0,)) if flag else x, stacked, flags)
        )

    def prevent_fusion(self, x: jax.Array) -> jax.Array:
        """Keeps XLA from fusing the worker dim's removal or addition with the computation on ``x``.

        On CPUs such a fusion cannot write to the buffer that it reads, so that every step would
        copy the parameters and the optimizer's state. On TPUs the barrier would prevent fusions
        that save memory traffic.
        """
        on_cpu = platform(self.mesh) == "cpu"
        return jax.lax.optimization_barrier(x) if on_cpu else x


def stack_shapes(tree: PyTree, flags: PyTree, num_workers: int) -> PyTree:
    """Adds the leading worker dim to the shapes of flagged leaves."""

    def stack(x: Any, flag: bool) -> jax.ShapeDtypeStruct:
        return jax.ShapeDtypeStruct((num_workers, *x.shape) if flag else x.shape, x.dtype)

    return jax.tree.map(stack, tree, flags)


def find_per_worker_leaves(
    region: WorkerRegion,
    init: Callable[[PyTree], PyTree],
    update: Callable[[PyTree, PyTree, PyTree], tuple[PyTree, PyTree]],
    gradients: PyTree,
    params: PyTree,
    along: WorkerAxis | None = None,
) -> tuple[PyTree, PyTree, PyTree]:
    """Finds the leaves of the parameters and the optimizer state that differ between workers.

    Args:
      region: The region in which both functions run.
      init: ``params -> opt_state`` on one worker.
      update: ``(gradients, params, opt_state) -> (params, opt_state)`` on one worker.
      gradients: Shapes and dtypes of the gradients.
      params: Shapes and dtypes of the parameters.
      along: The worker axes along which to look for differences; None for all.

    Returns:
      ``(opt_state shapes, params flags, opt_state flags)``. A flag is True for a leaf that differs
      between workers.

    Raises:
      ValueError: a step changes the shape or dtype of a leaf. The message names the leaf.
    """
    params_flags = jax.tree.map(lambda _: False, params)
    gradient_flags = jax.tree.map(lambda _: True, gradients)
    opt_state, opt_flags = region.trace(init, (params,), (params_flags,), along)
    # Without workers no leaf can vary, and check_stable runs when the step itself is traced.
    if not region.axis:
        return opt_state, params_flags, opt_flags
    while True:
        shapes, flags = region.trace(
            update, (gradients, params, opt_state), (gradient_flags, params_flags, opt_flags), along
        )
        check_stable((params, opt_state), shapes)
        grown = jax.tree.map(lambda a, b: a or b, (params_flags, opt_flags), flags)
        # Leaves are compared, because an NNX module equals only itself.
        if jax.tree.leaves(grown) == jax.tree.leaves((params_flags, opt_flags)):
            return opt_state, params_flags, opt_flags
        params_flags, opt_flags = grown


class UnstableStateError(ValueError):
    """An update changes the structure, a shape or a dtype of the training state."""


def check_stable(before: PyTree, after: PyTree) -> None:
    """Raises :class:`UnstableStateError` if two ``(params, opt_state)`` pairs differ in type."""
    for name, old, new in zip(("params", "opt_state"), before, after, strict=True):
        structures: list[Any] = [jax.tree.structure(old), jax.tree.structure(new)]
        if structures[0] != structures[1]:
            raise UnstableStateError(
                f"The update of the transformation changed the structure of {name}: "
                f"{structures[0]} before, {structures[1]} after. The structure of its state must "
                "stay the same."
            )
        for (path, x), (_, y) in zip(leaves_with_paths(old), leaves_with_paths(new), strict=True):
            if (x.shape, x.dtype) != (y.shape, y.dtype):
                raise UnstableStateError(
                    f"{name} leaf {path!r} is {x.dtype}{list(x.shape)} before a step and "
                    f"{y.dtype}{list(y.shape)} after it. A transformation's update must keep "
                    "shapes and dtypes; cast the new value."
                )


def strip_weak_type(tree: PyTree) -> PyTree:
    """Removes weak types, which would cause a recompilation at the second step."""

    def strong(x: Any) -> jax.Array:
        if isinstance(x, jax.Array) and not jax.typeof(x).weak_type:
            return x
        return jax.lax.convert_element_type(x, jnp.result_type(x))

    return jax.tree.map(strong, tree)
