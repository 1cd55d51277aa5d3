"""Infers the specs of a model's weights from its loss function."""

from collections.abc import Callable
from typing import Any

import jax
from flax import nnx

from jdml._checks import check_int, get_signature, refuse
from jdml._typing import PyTree
from jdml.compiler.analysis.graph import DataflowGraph
from jdml.compiler.analysis.trace import trace_graph
from jdml.compiler.gradient_passes.auto_sharding.experts import EXPERT, check_expert_axis
from jdml.compiler.gradient_passes.auto_sharding.weight_sharding import (
    MIN_SIZE,
    WEIGHT_AXES,
    choose_weight_sharding,
)
from jdml.sharding.batches.samples import resolve_sample_dims
from jdml.sharding.constrain import no_mesh
from jdml.sharding.mesh import Sizes, as_any_mesh
from jdml.sharding.paths import as_pytree, holds_modules
from jdml.sharding.trees.divisibility import AnyMesh


def infer_specs(
    loss_fn: Callable[..., Any],
    params: PyTree,
    batch: PyTree,
    mesh: AnyMesh | Sizes,
    *,
    model_state: PyTree = None,
    min_size: int = MIN_SIZE,
    sample_dims: PyTree = 0,
) -> PyTree:
    """Infers a ``PartitionSpec`` over ``fsdp``, ``expert``, ``seq`` and ``model`` per parameter.

    The loss is traced once, and nothing is compiled or allocated. ``model`` shards the dims that
    partition the most work per byte sent: heads, hidden units, vocabulary, experts, channels.
    ``fsdp`` and ``seq`` shard another dim of each large parameter. If sending activations to an
    embedding table or to experts is cheaper than gathering their weights, they are sharded so that
    no gather is needed. ``expert`` shards the experts of a mixture, and other large parameters
    together with ``fsdp``. :func:`explain_specs` reports the reasons.

    Examples:
      >>> import jax, jax.numpy as jnp
      >>> from jdml.sharding import infer_specs, make_mesh
      >>> jax.config.update("jax_num_cpu_devices", 8)  # simulated devices
      >>> def loss_fn(params, x, key):
      ...     return jnp.mean((jax.nn.relu(x @ params["up"]) @ params["down"] - x) ** 2), {}
      >>> params = {"up": jnp.ones((256, 1024)), "down": jnp.ones((1024, 256))}
      >>> mesh = make_mesh({"data": 1, "fsdp": 2, "model": 4})
      >>> specs = infer_specs(loss_fn, params, jnp.ones((4096, 256)), mesh)
      >>> tuple(specs["up"]), tuple(specs["down"])
      (('fsdp', 'model'), ('model', 'fsdp'))

    Args:
      loss_fn: ``(params, batch, key)``, as for ``make_step``; its results do not matter.
      params: A pytree or an NNX module; shapes suffice (``jax.eval_shape``, ``nnx.eval_shape``).
      batch: The global batch, or its shapes.
      mesh: A mesh with at least one of these four axes, or its sizes.
      model_state: State without gradients, for a ``loss_fn(params, model_state, batch, key)``.
      min_size: ``fsdp`` does not shard parameters with fewer elements.
      sample_dims: The dim of the samples in each leaf of the batch, or None for a leaf that all
        samples share, as for ``make_step``.

    Returns:
      Specs with the structure of ``params``, or of a module's ``nnx.state``, for ``init``,
      ``make_step(specs=...)`` and ``jit_step``.

    Raises:
      ValueError: the mesh has none of the four axes, but has an axis other than ``data``;
        the loss has no experts that ``expert`` can shard evenly; or ``loss_fn``
        does not take these arguments.
    """
    mesh = as_any_mesh("infer_specs", mesh)
    check_int("infer_specs", "min_size", min_size, 0)
    # A mesh with only "data" means replicated weights. Any other axis was probably meant to shard
    # them, so ignoring it would hide a mistake.
    if not set(WEIGHT_AXES) & set(mesh.shape) and set(mesh.shape) != {"data"}:
        raise ValueError(
            f"infer_specs: the mesh {dict(mesh.shape)} has no axis 'fsdp' or 'model', over which "
            "weights are split; add one, as in make_mesh({'data': 1, 'fsdp': -1})"
        )
    graph = trace_loss(loss_fn, params, batch, model_state, tuple(mesh.shape), sample_dims)
    check_expert_axis("infer_specs", graph, mesh.shape.get(EXPERT, 1))
    specs = choose_weight_sharding(graph, mesh.shape, min_size).specs
    return jax.tree.unflatten(jax.tree.structure(as_pytree(params)), specs)


def trace_loss(
    loss_fn: Callable[..., Any],
    params: PyTree,
    batch: PyTree,
    model_state: PyTree = None,
    axis_names: tuple[str, ...] = ("data",),
    sample_dims: PyTree = 0,
) -> DataflowGraph:
    """Traces a loss with the signature that ``make_step`` expects, and returns its dataflow graph.

    The loss may use ``axis_names`` in collectives. See :func:`infer_specs` for the other arguments.
    """
    # Catch a mix-up with make_step's model_state argument, which names a way to merge the state.
    if isinstance(model_state, str):
        refuse("infer_specs", "model_state", model_state, "the state itself, or its shapes")
    objects = jax.tree.leaves(params, is_leaf=lambda x: isinstance(x, nnx.Pytree))
    if any(isinstance(x, nnx.Optimizer) for x in objects):
        raise ValueError(
            "infer_specs: params holds an nnx.Optimizer; pass the model alone. init and jit_step "
            "give the optimizer's state the specs of the model."
        )
    names = ("params", *(() if model_state is None else ("model_state",)), "batch", "key")
    try:
        get_signature(loss_fn).bind(*names)
    except TypeError as error:
        raise ValueError(
            f"infer_specs: loss_fn must take ({', '.join(names)}), but: {error}. Wrap it in a "
            "lambda, or pass model_state= if it takes some."
        ) from None
    graphdef, params = nnx.split(params, graph=True) if holds_modules(params) else (None, params)

    def call(params: PyTree, batch: PyTree, model_state: PyTree) -> None:
        model = params if graphdef is None else nnx.merge(graphdef, params)
        loss_fn(model, *(() if model_state is None else (model_state,)), batch, jax.random.key(0))

    dims = resolve_sample_dims("infer_specs", batch, sample_dims)
    with no_mesh():
        return trace_graph(
            call, params, batch, model_state, sample_dims=dims, axis_names=axis_names
        ).graph
