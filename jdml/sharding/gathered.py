"""FSDP with a codec: a part of a model runs with weights that were gathered in compressed form.

    rules = compress_fsdp(presets.fsdp(), int8())       # jdml.communicate
    x = call_gathered(lambda block, x: block(x), self.block, x)

Under automatic sharding the compiler sums a weight's gradient over the devices before any backward
rule sees it, too late for a codec. ``call_gathered`` therefore gives the gathered weight a leading
dim with one copy for each device, and maps the function over these copies and the devices' samples.
The gradient of a copy is then that of one device's samples, and is encoded before it is summed.
Neither the copies nor their gradients move, so the leading dim costs no memory. Code that
already runs on each device's shards needs no such dim, and uses ``manual_gathered``.

``jdml.sharding.quantized`` sends the same collectives for an unchanged model. It rewrites a whole
step, so it reaches neither a plain ``jax.jit`` nor the ``shard_map`` of a pipeline or of experts.

References: Wang et al., "ZeRO++", 2023; Markov et al., "Quantized Distributed Training of Large
Models with Convergence Guarantees", 2023.
"""

import math
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from jax.sharding import Mesh
from jax.sharding import PartitionSpec as P

from jdml._typing import PyTree
from jdml.runtime.warn import warn_once_per_job
from jdml.sharding.constrain import (
    current_context,
    current_param_rules,
    manual_axes,
    remove_spec_axes,
    use_rules,
)
from jdml.sharding.divisibility import entry_to_axes, fit_spec
from jdml.sharding.paths import leaves_with_paths
from jdml.sharding.region import (
    MeshAxes,
    Names,
    ParamDimNames,
    get_activation_axes,
    logical_shard_map,
    unify_varying_axes,
)
from jdml.sharding.rules import FsdpCodec
from jdml.sharding.specs import get_submodule_specs
from jdml.tracing.walk import AnyJaxpr, get_name_stack, walk_equations

GATHER_SCOPE = "jdml.fsdp_codec"
"""The ``jax.named_scope`` of compressed gathers, by which a step sees that there are any."""


def call_gathered(
    function: Callable[..., PyTree], weights: PyTree, *inputs: PyTree, names: PyTree = None
) -> PyTree:
    """``function(weights, *inputs)``, with the codec of the current rules on the wire of FSDP.

    If the rules come from :func:`jdml.communicate.compress_fsdp`, ``function`` gets the decoded
    weights, equal on all devices, and their gradients are reduce-scattered through the codec. The
    gradient ignores the rounding (straight-through). Vectors, such as biases and the scales of
    norms, stay exact. With other rules this is a plain call.

    Call it for one layer at a time, inside ``jax.checkpoint``: the backward pass then gathers the
    weights again, instead of keeping those of all layers.

    Args:
      function: Is called for the samples of each device separately, by ``jax.vmap``. A mean over
        the batch, or a dropout mask from a key that it closes over, is therefore that of one
        device; pass one key for each sample in ``inputs``. It must not update variables.
      weights: An NNX module, Linen variables or any pytree, sharded as parameters are.
      *inputs: Pytrees of arrays whose dim 0 is the batch.
      names: A ``PartitionSpec`` of logical names or mesh axes for each leaf of ``weights``. None
        derives them like :func:`specs`, with paths that start at ``weights``.

    Returns:
      The results of ``function``, arrays whose dim 0 is the batch.

    Raises:
      ValueError: with a codec: the devices do not divide dim 0 of an input, a result is a scalar,
        or another axis follows that of FSDP on a weight's dim.
    """
    codec = current_fsdp_codec()
    if codec is None:
        return function(weights, *inputs)
    mesh, _, hide, rules = current_context("call_gathered")
    assert mesh is not None
    # The batch may be sharded over further axes, of which those in front are mapped too.
    batch = _batch_axes(codec)
    groups = batch[: batch.index(codec.axis) + 1]
    num_groups = math.prod(mesh.shape[axis] for axis in groups)

    found, treedef = leaves_with_paths(weights), jax.tree.structure(weights)
    if names is None:
        specs = jax.tree.leaves(get_submodule_specs(weights, mesh, rules))
    else:
        policy = rules.on_indivisible
        specs = [
            fit_spec(path, x.shape, rules.spec(own, mesh.axis_names), mesh, policy)
            for (path, x), own in zip(found, jax.tree.leaves(names), strict=True)
        ]
    copies = [
        _gather_per_device(*leaf, spec, codec, groups)
        for leaf, spec in zip(found, specs, strict=True)
    ]

    def of_group(copies: list[jax.Array | None], inputs: PyTree) -> PyTree:
        leaves = [x if copy is None else copy for (_, x), copy in zip(found, copies, strict=True)]
        with use_rules(mesh, rules, hide=hide.union(groups)):
            return function(jax.tree.unflatten(treedef, leaves), *inputs)

    def divided(x: jax.Array) -> jax.Array:
        if jnp.ndim(x) == 0 or len(x) % num_groups:
            raise ValueError(
                f"call_gathered: an input has shape {jnp.shape(x)}, but its dim 0 must be a batch "
                f"that the {num_groups} devices of {' × '.join(groups)} divide; let the function "
                "close over other arrays"
            )
        return x.reshape(num_groups, -1, *x.shape[1:])

    def joined(y: jax.Array) -> jax.Array:
        if y.ndim < 2:
            raise ValueError(
                "call_gathered: the function returned a scalar, which would be that of one "
                "device's samples; return a value for each sample, and take the mean afterwards"
            )
        return y.reshape(-1, *y.shape[2:])

    mapped = jax.vmap(of_group, spmd_axis_name=groups)
    return jax.tree.map(joined, mapped(copies, jax.tree.map(divided, inputs)))


def shard_map_gathered(
    function: Callable[..., Any], inputs: list[Names], weights: list[Names], outputs: Names
) -> Callable[..., Any]:
    """``manual(function, inputs + weights, outputs)``; the rules' codec gathers the weights."""
    codec = current_fsdp_codec()
    if codec is None:
        return logical_shard_map(function, inputs + weights, outputs)
    mesh, _, _, rules = current_context("manual_gathered")
    assert mesh is not None
    dims = [_find_fsdp_dim(str(own), rules.spec(own, mesh.axis_names), codec) for own in weights]

    def on_device(*arrays: jax.Array) -> Any:
        given, shards = arrays[: len(inputs)], arrays[len(inputs) :]
        whole = (
            own if dim is None else codec.gather(unify_varying_axes(own, *given)[0], dim)
            for own, dim in zip(shards, dims, strict=True)
        )
        return function(*given, *whole)

    stored = [
        own if dim is None else ParamDimNames(own) for own, dim in zip(weights, dims, strict=True)
    ]
    return logical_shard_map(on_device, inputs + stored, outputs)


def current_fsdp_codec() -> FsdpCodec | None:
    """The codec of the current rules, if its axis is automatic and shards the batch here."""
    rules = current_param_rules()
    codec = None if rules is None else rules.fsdp_codec
    return codec if codec is not None and codec.axis in _batch_axes(codec) else None


def warn_of_unused_codec(caller: str, codec: FsdpCodec, mesh: Mesh, jaxpr: AnyJaxpr) -> None:
    """Warns if a traced step gathers no weight through the codec of its rules."""
    if mesh.shape.get(codec.axis, 1) == 1:
        warn_once_per_job(
            f"{caller}: the rules have a codec for FSDP, but the mesh has no axis {codec.axis!r} "
            "of several devices. Add one, or leave out compress_fsdp."
        )
    elif not any(GATHER_SCOPE in get_name_stack(equation) for equation in walk_equations(jaxpr)):
        warn_once_per_job(
            f"{caller}: the rules have a codec for FSDP, but the loss gathers no weight through "
            "it, so weights and gradients are sent uncompressed. Call each layer through "
            "jdml.sharding.call_gathered, or use jdml.rewrite.quantize_fsdp(loss_fn, codec)."
        )


def _batch_axes(codec: FsdpCodec) -> tuple[str, ...]:
    rules = current_context("call_gathered").rules
    axes = get_activation_axes("batch" if rules.knows_any(("batch",)) else codec.axis)
    return tuple(axis for axis in axes if axis not in manual_axes())


def _gather_per_device(
    path: str, weight: jax.Array, spec: P, codec: FsdpCodec, groups: tuple[str, ...]
) -> jax.Array | None:
    """[devices of ``groups``, *weight.shape]; None for a weight that is left to the compiler."""
    if weight.ndim < 2 or not jnp.issubdtype(weight.dtype, jnp.floating):
        return None
    stored = P(*spec, *[None] * (weight.ndim - len(spec)))
    dim = _find_fsdp_dim(path, stored, codec)
    if dim is None:
        return None

    def on_device(own: jax.Array) -> jax.Array:
        # Gradients are then summed over the other axes after they were scattered.
        own = jax.lax.pcast(own, groups[:-1], to="varying") if groups[:-1] else own
        return codec.gather(own, dim)[None]

    whole = MeshAxes((groups, *remove_spec_axes(stored, frozenset({codec.axis}))))
    return logical_shard_map(on_device, [MeshAxes(stored)], whole)(weight)


def _find_fsdp_dim(path: str, spec: P, codec: FsdpCodec) -> int | None:
    """The dim that the axis of FSDP shards, if any."""
    dim = next((dim for dim, entry in enumerate(spec) if codec.axis in entry_to_axes(entry)), None)
    if dim is not None and entry_to_axes(spec[dim])[-1] != codec.axis:
        raise ValueError(
            f"compress_fsdp: dim {dim} of {path} is sharded over {spec[dim]}; the axis of FSDP, "
            f"{codec.axis!r}, must be the last of them"
        )
    return dim
