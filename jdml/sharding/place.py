"""Places existing arrays on a mesh (``shard``), and creates new arrays in shards (``init``).

``init`` compiles the function that creates the model with fixed output shardings, so that each
device computes only its shards. JAX's default random numbers depend on the position in the array
and not on the device, so a seed gives the same parameters on every mesh. This does not hold for the
``rbg`` generator. Operations that XLA cannot partition, such as the QR decomposition of an
orthogonal initializer, run on unsharded arrays.
"""

import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from flax import nnx
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from jdml._internals.linen_boxes import allow_flattened_kernels
from jdml._typing import PyTree
from jdml.sharding.creation import create_repeated_arrays
from jdml.sharding.mesh import Sizes, as_mesh
from jdml.sharding.multihost.arrays import put_local_shards
from jdml.sharding.multihost.weights import (
    check_same_on_hosts,
    check_same_types,
    local_autotuning_options,
    sync_across_hosts,
)
from jdml.sharding.paths import broadcast_specs, holds_modules, leaves_with_paths, leaves_with_specs
from jdml.sharding.rules import OnIndivisible, Rules, validate_policy
from jdml.sharding.specs import specs as specs_by_rules
from jdml.sharding.trees.divisibility import Note, fit_spec, get_leaf_shape, log_notes, padded_shape
from jdml.sharding.trees.state_specs import extend_specs_to_state
from jdml.sharding.user_mesh.explicit import (
    call_on_auto_axes,
    call_on_explicit_axes,
    call_with_explicit_fallback,
    restore_axis_types,
    with_auto_axes,
)


def shardings(specs: PyTree, mesh: Mesh | Sizes) -> PyTree:
    """Converts specs to ``NamedSharding``, for ``jit``'s ``in_shardings`` and ``out_shardings``."""
    mesh = as_mesh("shardings", mesh)
    return jax.tree.map(functools.partial(NamedSharding, with_auto_axes(mesh)), specs)


def shard(
    tree: PyTree, mesh: Mesh | Sizes, specs: PyTree, on_indivisible: OnIndivisible = "error"
) -> PyTree:
    """Places every leaf of the tree according to its spec.

    Args:
      tree: arrays on any devices or on the host; for an NNX module the result is a new module.
      mesh: the mesh on which to place the arrays, or its sizes.
      specs: specs with the structure of the tree (of ``nnx.state(module)``), or a prefix of it.
      on_indivisible: for a dim that its axes do not divide, ``"replicate"`` leaves it unsharded and
        ``"pad"`` appends zeros; both are logged.

    Raises:
      ValueError: the mesh does not divide a dim; the message names the leaf and the dim. Or
        several processes pass different values; :func:`global_batch` combines per-process data.
    """
    mesh = as_mesh("shard", mesh)
    validate_policy(on_indivisible)
    if holds_modules(tree):
        graphdef, state = nnx.split(tree, graph=True)
        with nnx.use_eager_sharding(False):
            return nnx.merge(graphdef, shard(state, mesh, specs, on_indivisible))
    notes: list[Note] = []
    leaves, leaf_shardings = [], []
    for path, leaf, spec in leaves_with_specs(tree, specs):
        spec = fit_spec(
            path, get_leaf_shape(leaf), P() if spec is None else spec, mesh, on_indivisible, notes
        )
        leaves.append(_pad(leaf, padded_shape(get_leaf_shape(leaf), spec, mesh)))
        leaf_shardings.append(NamedSharding(with_auto_axes(mesh), spec))
    log_notes(notes)
    check_same_on_hosts("shard", tree, mesh)
    leaves = list(map(put_local_shards, leaves, leaf_shardings))
    return jax.tree.unflatten(jax.tree.structure(tree), restore_axis_types(leaves, mesh))


def init(
    make_model: Callable[..., Any],
    mesh: Mesh | Sizes,
    rules: Rules | PyTree | Callable[[PyTree], PyTree],
    *args: Any,
    on_indivisible: OnIndivisible | None = None,
    compiler_options: dict[str, Any] | None = None,
) -> Any:
    """Creates the result of ``make_model(*args)`` in shards; no device or host stores all of it.

    If several processes use different seeds, all get the same model, with a warning.

    Examples:
      >>> import jax
      >>> from flax import nnx
      >>> from jdml.sharding import Rules, init, make_mesh
      >>> jax.config.update("jax_num_cpu_devices", 8)  # simulated devices
      >>> def make_model(key):
      ...     names = {"out_sharding": ("embed", "mlp")}
      ...     return nnx.Linear(64, 256, kernel_metadata=names, rngs=nnx.Rngs(key))
      >>> mesh, rules = make_mesh({"fsdp": 4, "model": 2}), Rules(embed="fsdp", mlp="model")
      >>> model = init(make_model, mesh, rules, jax.random.key(0))
      >>> model.kernel[...].addressable_shards[0].data.shape  # what one device holds
      (16, 128)

    Args:
      make_model: returns an NNX module, Linen variables (boxes are kept), or any pytree of arrays;
        it is traced, so it must have no Python side effects.
      mesh: the mesh on which to create the model, or its sizes, such as ``{"fsdp": -1}``.
      rules: logical names → mesh axes; or the specs of the parameters, as from ``infer_specs``,
        which an optimizer's state in the result gets too; or a function from the abstract result
        to its specs.
      *args: arguments of ``make_model``, which are traced. A random key that is passed here is an
        argument of the compiled program and not a constant, so that a compilation cache works for
        every seed.
      on_indivisible: overrides the setting of the rules.
      compiler_options: as for ``jax.jit``.
    """
    mesh = as_mesh("init", mesh)

    def create(*args: Any) -> Callable[[], Any]:
        """Creates the arrays; the returned function builds the model under the caller's mesh."""
        args = sync_across_hosts("init", {"arguments": args}, mesh)["arguments"]
        options = local_autotuning_options(mesh) | (compiler_options or {})
        jitted, assemble, shapes = _compile_init(
            make_model, mesh, rules, args, on_indivisible, options
        )
        check_same_types("init", dict(leaves_with_paths(shapes)), mesh)
        leaf_shardings = [leaf.sharding for leaf in jax.tree.leaves(shapes)]
        leaves = _create_leaves(jitted, args, leaf_shardings, options)
        created = jax.tree.unflatten(jax.tree.structure(shapes), leaves)
        # A seed in the function itself can differ between processes too.
        return lambda: assemble(sync_across_hosts("init", created, with_auto_axes(mesh)))

    with nnx.use_eager_sharding(False):
        return call_on_auto_axes(create, with_auto_axes(mesh), *args, explicit=True)()


def _create_leaves(
    jitted: Any, args: tuple[Any, ...], leaf_shardings: list[NamedSharding], options: dict[str, Any]
) -> list[jax.Array]:
    """Returns ``jitted(*args)``, but compiles the initializer of equal layers only once."""
    jaxpr = jitted.trace(*args).jaxpr
    by_index = dict(enumerate(leaf_shardings))
    arrays, rest, arguments = create_repeated_arrays(
        jaxpr, jax.tree.leaves(args), by_index, options
    )
    if not arrays:
        return jitted(*args)
    rest_shardings = [by_index[index] for index in rest.results]
    create_rest = jax.jit(rest.create, out_shardings=rest_shardings, compiler_options=options)
    arrays.update(zip(rest.results, create_rest(arguments), strict=True))
    return [arrays[index] for index in by_index]


def lower_init(
    make_model: Callable[..., Any],
    mesh: Mesh | Sizes,
    rules: Rules | PyTree | Callable[[PyTree], PyTree],
    *args: Any,
    on_indivisible: OnIndivisible | None = None,
) -> jax.stages.Lowered:
    """Lowers the program of ``init``, to determine its memory use before allocating anything.

    ``lower_init(...).compile().memory_analysis()`` gives bytes per device.
    """
    mesh = as_mesh("lower_init", mesh)

    def lower(*args: Any) -> jax.stages.Lowered:
        return _compile_init(make_model, mesh, rules, args, on_indivisible)[0].lower(*args)

    with nnx.use_eager_sharding(False):
        return call_on_auto_axes(lower, with_auto_axes(mesh), *args, explicit=True)


def init_shapes(
    make_model: Callable[..., Any],
    mesh: Mesh,
    rules: Rules | PyTree | Callable[[PyTree], PyTree],
    *args: Any,
) -> Any:
    """Returns the result of :func:`init` with shapes and shardings in place of its arrays."""

    def trace(*args: Any) -> Callable[[], Any]:
        _, assemble, shapes = _compile_init(make_model, mesh, rules, args, None)
        return functools.partial(assemble, shapes)

    with nnx.use_eager_sharding(False):
        return call_on_auto_axes(trace, with_auto_axes(mesh), *args, explicit=True)()


def _compile_init(
    make_model: Callable[..., Any],
    mesh: Mesh,
    rules: Rules | PyTree | Callable[[PyTree], PyTree],
    args: tuple[Any, ...],
    on_indivisible: OnIndivisible | None,
    compiler_options: dict[str, Any] | None = None,
) -> tuple[Any, Callable[[PyTree], Any], PyTree]:
    """Traces ``make_model``, chooses its shardings, and jits it.

    Returns:
      ``(jitted, assemble, shapes)``. ``jitted(*args)`` creates a flat list of sharded arrays.
      ``shapes`` is a pytree of ``ShapeDtypeStruct`` with their shardings. ``assemble`` builds the
      model from a pytree with the structure of ``shapes``.
    """
    given_mesh, mesh = mesh, with_auto_axes(mesh)
    graphdefs: list[Any] = []  # tracing stores the model's GraphDef here, if it has NNX modules
    explicit_specs: list[P] = []  # filled in if make_model needs Explicit axes

    def make_arrays(*args: Any) -> PyTree:
        with allow_flattened_kernels():
            model = make_model(*args)
        if holds_modules(model):
            graphdef, model = nnx.split(model, graph=True)
            graphdefs[:] = [graphdef]
        return model

    def make_explicit(*args: Any) -> PyTree:
        arrays = make_arrays(*args)
        explicit_specs[:] = [jax.typeof(x).sharding.spec for x in jax.tree.leaves(arrays)]
        return arrays

    def make(*args: Any) -> PyTree:
        explicit = functools.partial(call_on_explicit_axes, make_explicit, given_mesh, args, P())
        return call_with_explicit_fallback(lambda: make_arrays(*args), explicit)

    abstract = jax.eval_shape(make, *args)
    if isinstance(rules, Rules):
        specs = specs_by_rules(abstract, mesh, rules, on_indivisible)
    elif callable(rules) and not any(isinstance(x, P) for x in jax.tree.leaves(rules)):
        specs = rules(abstract)
    else:  # a tree of specs, which is callable too if it is an Equinox module
        specs = extend_specs_to_state(abstract, rules)
    leaf_specs = broadcast_specs(specs, abstract)
    if explicit_specs:  # shardings set by the model take precedence over the rules
        leaf_specs = [
            model_spec if any(model_spec) else spec
            for model_spec, spec in zip(explicit_specs, leaf_specs, strict=True)
        ]
    padding = on_indivisible or (rules.on_indivisible if isinstance(rules, Rules) else "error")
    for (path, leaf), spec in zip(leaves_with_paths(abstract), leaf_specs, strict=True):
        fit_spec(path, leaf.shape, spec, mesh, padding)  # only validates the spec
    leaves, treedef = jax.tree.flatten(abstract)
    shapes = [padded_shape(x.shape, spec, mesh) for x, spec in zip(leaves, leaf_specs, strict=True)]

    # The function returns only leaves: an optimizer that is created inside is a different object in
    # every trace, so a train state that contains it would have a different tree structure.
    def make_leaves(*args: Any) -> list[Any]:
        return [_pad(x, s) for x, s in zip(jax.tree.leaves(make(*args)), shapes, strict=True)]

    def assemble(created: PyTree) -> Any:
        created = restore_axis_types(created, given_mesh, explicit=bool(explicit_specs))
        return nnx.merge(graphdefs[0], created) if graphdefs else created

    leaf_shardings = [NamedSharding(mesh, s) for s in leaf_specs]
    jitted = jax.jit(make_leaves, out_shardings=leaf_shardings, compiler_options=compiler_options)
    abstract_leaves = [
        jax.ShapeDtypeStruct(shape, x.dtype, sharding=sharding)
        for x, shape, sharding in zip(leaves, shapes, leaf_shardings, strict=True)
    ]
    return jitted, assemble, jax.tree.unflatten(treedef, abstract_leaves)


def _pad(x: Any, shape: tuple[int, ...]) -> Any:
    """Returns ``x`` with zeros appended up to ``shape``; host arrays stay on the host."""
    if get_leaf_shape(x) == shape:
        return x
    pad = np.pad if isinstance(x, np.ndarray) else jnp.pad
    return pad(x, [(0, new - old) for old, new in zip(x.shape, shape, strict=True)])
