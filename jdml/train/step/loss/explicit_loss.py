"""Runs a loss that was written for Explicit axes on each worker.

Such a loss shards its batch over the worker axis (``out_sharding=P("data", "model")``), but a
worker cannot name this axis. So the loss and its gradient are traced on the user's mesh, and the
trace is evaluated on the worker. There each requested layout becomes a constraint on the Auto axes.
"""

import functools
import itertools
from collections.abc import Callable, Sequence
from typing import Any

import jax
from jax.extend.core import JaxprEqn
from jax.sharding import AbstractMesh, Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from jdml._typing import PyTree
from jdml.sharding.constrain import manual_axes, remove_spec_axes
from jdml.sharding.divisibility import entry_to_axes, fit_spec
from jdml.sharding.explicit import (
    candidate_batch_specs,
    convert_axis_types,
    has_explicit_axes,
    try_layouts,
    with_auto_axes,
    with_explicit_axes,
)
from jdml.sharding.samples import resolve_sample_dims, sample_spec
from jdml.sharding.xla_workarounds.rewrite import call_with_workarounds
from jdml.tracing.interpret import bind, interpret
from jdml.tracing.primitives import OpKind, get_op_kind, is_checkpoint
from jdml.tracing.walk import AnyJaxpr, get_bodies, open_jaxpr
from jdml.train.step.config import StepConfig
from jdml.train.step.loss.gradients import GradientResult, LossWeights

_NO_MESH = AbstractMesh((), ())


def call_explicit_loss(
    config: StepConfig,
    gradients: Callable[..., GradientResult],
    arguments: tuple[PyTree, ...],
    specs: LossWeights,
    mapped: tuple[str, ...],
    use_workarounds: bool,
) -> GradientResult:
    """``gradients(weights, batch, key, scale)`` on one worker, traced with Explicit axes.

    Args:
      config: The step's configuration.
      gradients: Differentiates the loss.
      arguments: Its arguments.
      specs: Those of the weights.
      mapped: The axes that a surrounding ``vmap`` maps over, besides the workers'.
      guards: Whether to replace the operations that XLA may partition wrongly.
    """
    if config.in_backward is not None:
        raise ValueError(
            "make_step: the loss needs Explicit axes, which do not work with in_backward. "
            "Put the exchange first in the chain: optax.chain(mean_gradients(...), tx)."
        )
    weights, batch, *others = arguments
    whole = jax.tree.map(lambda _: P(), arguments)
    structure: Any = jax.tree.structure(batch)
    dims = resolve_sample_dims("step", batch, config.sample_dims)
    layouts = [
        (specs, structure.unflatten(sample_spec(dim, *spec) for dim in dims), *whole[2:])
        for spec in candidate_batch_specs(config.all_batch_axes)
    ]
    # Without any layout, nothing is ambiguous in a loss with only Explicit constants.
    layouts.append(whole)
    hidden = frozenset((*entry_to_axes(config.workers), *mapped))

    def on_worker(weights: LossWeights, batch: PyTree) -> GradientResult:
        mesh = with_explicit_axes(config.given_mesh)
        return _call_on_worker(gradients, (weights, batch, *others), layouts, mesh, hidden)

    if not use_workarounds or config.is_pipeline:
        return on_worker(weights, batch)
    where: dict[str, Any] = {"mesh": config.mesh, "batch_axes": config.batch_axes}
    return call_with_workarounds(
        on_worker, weights, batch, specs=jax.tree.leaves(specs), sample_dims=dims, **where
    )


def _call_on_worker(
    function: Callable[..., PyTree],
    args: PyTree,
    layouts: Sequence[PyTree],
    mesh: Mesh,
    hidden: frozenset[str],
) -> PyTree:
    """``function(*args)`` on one worker, for a function that needs Explicit axes.

    Args:
      function: Computes the loss and its gradient.
      args: Its arguments on one worker.
      layouts: Specs of the arguments, the best first.
      mesh: The mesh with the user's Explicit axes.
      hidden: Axes that are mapped over, and that constraints leave out.
    """

    def trace(layout: tuple[AbstractMesh, PyTree]) -> Any:
        abstract_mesh, specs = layout
        shapes = jax.tree.map(
            lambda x, spec: _to_abstract(jax.typeof(x), NamedSharding(abstract_mesh, spec)),
            args,
            specs,
        )
        # JAX changes the size of the current mesh only by way of the empty one.
        use = jax.sharding.use_abstract_mesh
        with use(_NO_MESH), use(abstract_mesh):
            return jax.make_jaxpr(function, return_shape=True)(*shapes)

    # The whole mesh comes first, because constants in the loss lie on it. But its axes need not
    # divide the batch of one worker.
    sizes = tuple(1 if axis in hidden else size for axis, size in mesh.shape.items())
    meshes = mesh.abstract_mesh, mesh.abstract_mesh.update(axis_sizes=sizes)
    traced, results = try_layouts(trace, itertools.product(meshes, layouts))
    leaves = _evaluate(traced, with_auto_axes(mesh), hidden, *jax.tree.leaves(args))
    return jax.tree.unflatten(jax.tree.structure(results), leaves)


def _evaluate(traced: AnyJaxpr, mesh: Mesh, hidden: frozenset[str], *args: Any) -> list[Any]:
    """Evaluates a jaxpr, closed or not, without the layouts in its types."""

    def of_constant(x: Any) -> Any:
        if not has_explicit_axes(x):
            return x
        with jax.core.eval_context(), jax.sharding.use_abstract_mesh(_NO_MESH):
            return convert_axis_types(x)

    def converted(param: Any) -> Any:
        if isinstance(param, NamedSharding):
            return None
        if type(param) is tuple:  # the branches of a cond
            return tuple(map(converted, param))
        if not hasattr(param, "eqns"):
            return param
        shapes = [_to_abstract(v.aval) for v in open_jaxpr(param).invars]
        body = jax.make_jaxpr(functools.partial(_evaluate, param, mesh, hidden))(*shapes)
        return body if hasattr(param, "consts") else body.jaxpr

    def rule(equation: JaxprEqn, inputs: list[Any]) -> list[Any]:
        kind, params = get_op_kind(equation), equation.params
        if kind is OpKind.SHARD_MAP:
            raise ValueError(
                "step: the loss needs Explicit axes and calls shard_map, which do not work "
                "together on a worker. Use jit_step, or Auto axes in the loss."
            )
        # Nothing differentiates a call again, but a checkpoint still keeps XLA from sharing work.
        if kind is OpKind.CALL and not is_checkpoint(equation):
            return _evaluate(get_bodies(equation)[0].jaxpr, mesh, hidden, *inputs)
        if equation.primitive.name in ("reshard", "sharding_constraint"):
            spec = (params.get("dst_sharding") or params["sharding"]).spec
            return [_constrain(inputs[0], spec, mesh, hidden)]
        outputs = bind(equation, inputs, {name: converted(x) for name, x in params.items()})
        asked = params.get("out_sharding")
        if isinstance(asked, NamedSharding) and any(asked.spec.partitions):
            return [_constrain(x, asked.spec, mesh, hidden) for x in outputs]
        return outputs

    return interpret(traced, args, rule, of_constant)


def _constrain(x: jax.Array, spec: P, mesh: Mesh, hidden: frozenset[str]) -> jax.Array:
    if manual_axes().issuperset(mesh.axis_names):
        return x
    spec = fit_spec(
        "loss_fn", jax.typeof(x).shape, remove_spec_axes(spec, hidden), mesh, "replicate"
    )
    return jax.lax.with_sharding_constraint(x, spec if manual_axes() else NamedSharding(mesh, spec))


def _to_abstract(aval: Any, sharding: NamedSharding | None = None) -> jax.ShapeDtypeStruct:
    return jax.ShapeDtypeStruct(aval.shape, aval.dtype, sharding=sharding, weak_type=aval.weak_type)
