"""A model's initial weights, whose shapes are known at once and whose arrays are created lazily.

The ``Trainer`` and ``jdml.load`` need the shapes first, to choose shardings. The arrays are then
created directly in their shards, so that the model never has to fit on one device.
"""

import itertools
import sys
from collections.abc import Callable, Collection, Sequence
from typing import Any

import flax.linen
import jax
from flax import nnx
from jax.extend.core import Jaxpr
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from jdml._checks import abridged, get_signature
from jdml._internals.modules import tracers_as_data
from jdml._internals.refs import discharge_refs
from jdml._typing import PyTree
from jdml.sharding import init, no_mesh, shardings
from jdml.sharding.creation import create_repeated_arrays
from jdml.sharding.multihost.arrays import put_local_shards
from jdml.sharding.multihost.weights import (
    check_same_types,
    local_autotuning_options,
    sync_across_hosts,
)
from jdml.sharding.paths import holds_modules, leaves_with_paths
from jdml.sharding.trees.divisibility import fit_spec
from jdml.sharding.user_mesh.caller import call_in_callers_mesh
from jdml.sharding.user_mesh.created_specs import read_created_specs
from jdml.sharding.user_mesh.explicit import restore_axis_types, with_auto_axes
from jdml.sharding.user_mesh.roles import UserMesh
from jdml.sharding.user_mesh.tracer import UserMeshTracer
from jdml.step.capture.model_structure import ModelStructure
from jdml.step.capture.own_layout import OwnShardings, find_named_shardings
from jdml.tracing.dataflow import find_needed_equations
from jdml.tracing.interpret import get_constants, read_values, run_equations
from jdml.tracing.signature import fingerprint
from jdml.train.running.wide_integers import describe_wrapping, would_wrap
from jdml.weights.loading.primitive import has_loads
from jdml.weights.model_structure import create_model, is_array, split_model


class InitialWeights:
    """The model, or the function that creates it, as passed to ``Trainer``.

    A function is traced once, and its jaxpr later creates the arrays in shards. Concrete arrays
    that the function merely returns, such as pretrained weights, are copied to the mesh like the
    arrays of an existing model.

    Args:
      model: A function without arguments that creates the model, or the model.
      log: Receives messages for the user.
      caller: The prefix of error messages.
      user: The mesh on which the function is traced, if it needs one.

    Attributes:
      form: The model's structure, which rebuilds a model from parameters and state.
      shapes: ``(parameters, state)`` as ``ShapeDtypeStruct``s.
      given: The concrete (untraced) arrays, keyed by their leaf indices in ``shapes``.
    """

    def __init__(
        self,
        model: Any,
        log: Callable[[str], None],
        caller: str = "Trainer",
        user: UserMesh | None = None,
    ) -> None:
        # Computes the leaves that are not in `given`, in order; None if nothing was traced.
        self._jaxpr: Jaxpr | None = None
        self._log, self._caller = log, caller
        self._created_specs: dict[int, PartitionSpec] = {}
        self._create = model if is_model_factory(model, caller) else None
        if self._create is None:
            self._record_model(model)
            return
        tracer = UserMeshTracer(caller, user)
        try:
            with tracers_as_data(), nnx.use_eager_sharding(False), no_mesh():
                self._jaxpr = jax.make_jaxpr(
                    lambda: tracer.call(lambda: self._record_model(*create_model(model)))
                )()
        except Exception as error:
            # The function may need concrete values, or mutate an outer Rngs. If it has a real bug,
            # the eager call raises the error again.
            self.create_unsharded(f"cannot be traced ({type(error).__name__})")
            return
        if has_loads(self._jaxpr):
            self.create_unsharded("calls jdml.load")
            return
        if self.form.ref_paths:  # Pruning follows results, and so would miss a write to a Ref.
            self._jaxpr = discharge_refs(self._jaxpr)
        traced = sorted(set(range(len(jax.tree.leaves(self.shapes)))) - self.given.keys())
        specs = read_created_specs(tracer, self._jaxpr)
        self._created_specs = {traced[index]: spec for index, spec in specs.items()}

    def create_unsharded(self, reason: str) -> None:
        """Calls the model's function eagerly, and logs ``reason`` as the explanation."""
        if (create := self._create) is not None:
            with nnx.use_eager_sharding(False), no_mesh():
                self._record_model(*create_model(lambda: call_in_callers_mesh(create)))
            self._jaxpr = None
            self._log(
                f"the model's function {reason}, so the model was created unsharded, and is "
                "sharded afterwards"
            )

    def _record_model(self, model: Any, unflipped: Collection[str] = ()) -> list[jax.Array]:
        """Records the model's structure, shapes and concrete arrays; returns its tracers."""
        self.form, weights = split_checked_model(model, self._caller)
        self.form.linen_unflipped_kernels = unflipped
        leaves = jax.tree.leaves(weights)
        self.shapes: tuple[PyTree, PyTree] = jax.tree.map(to_abstract, weights)
        self.given = {i: x for i, x in enumerate(leaves) if not isinstance(x, jax.core.Tracer)}
        return [x for i, x in enumerate(leaves) if i not in self.given]

    def place(
        self, mesh: Mesh, specs: PyTree, compiler_options: dict[str, Any] | None = None
    ) -> tuple[PyTree, PyTree]:
        """Returns ``(parameters, state)`` as arrays on the mesh."""
        structure = jax.tree.structure(self.shapes)
        indices = range(len(jax.tree.leaves(self.shapes)))
        return jax.tree.unflatten(
            structure, self.place_leaves(mesh, specs, indices, compiler_options)
        )

    def place_leaves(
        self,
        mesh: Mesh,
        specs: PyTree,
        indices: Sequence[int],
        compiler_options: dict[str, Any] | None = None,
    ) -> list[jax.Array]:
        """Creates only the leaves of :meth:`place` at ``indices``, which must be ascending."""
        params, state = self.shapes
        # Key the arrays by path, so that a message about differing seeds between hosts names them.
        paths = [path for path, _ in leaves_with_paths({"model": params, "state": state})]
        if len(set(paths)) < len(paths):  # as with a key that has a slash in it
            paths = [f"{path} ({index})" for index, path in enumerate(paths)]
        spec_by_path = dict(zip(paths, flatten_specs(self.shapes, specs, mesh), strict=True))
        given = {paths[i]: self.given[i] for i in indices if i in self.given}
        abstract = sorted(self.abstract.intersection(indices))
        check_has_values(self._caller, [paths[i].partition("/")[2] for i in abstract])
        shapes = dict(zip(paths, jax.tree.leaves(self.shapes), strict=True))
        check_same_types(self._caller, shapes, mesh)  # before their initializer is compiled
        placed = {
            path: restore_axis_types(
                put_local_shards(x, NamedSharding(with_auto_axes(mesh), spec_by_path[path])), mesh
            )
            for path, x in sync_across_hosts(self._caller, given, mesh).items()
        }
        # Create the remaining leaves by running only the part of the jaxpr that they need.
        if traced := {paths[i]: spec_by_path[paths[i]] for i in indices if i not in self.given}:
            wanted = [path in traced for i, path in enumerate(paths) if i not in self.given]
            assert self._jaxpr is not None
            placed |= create_arrays(
                _prune_outputs(self._jaxpr, wanted), mesh, traced, compiler_options
            )
        return [placed[paths[i]] for i in indices]

    def digests(self) -> dict[str, str]:
        """Returns the function's fingerprint for checkpoints, provided it creates all arrays."""
        return {"initializer": fingerprint(self._jaxpr)} if self._jaxpr and not self.given else {}

    @property
    def abstract(self) -> set[int]:
        """The indices of the leaves that were given as shapes, and so have no initial values."""
        return {i for i, x in self.given.items() if isinstance(x, jax.ShapeDtypeStruct)}

    @property
    def on_devices(self) -> list[jax.Array]:
        """The concrete arrays that are ``jax.Array``s."""
        return [x for x in self.given.values() if isinstance(x, jax.Array)]

    @property
    def layout(self) -> OwnShardings:
        """The layout that the model brings with it."""
        return OwnShardings(self.shapes, find_named_shardings(self.given), self._created_specs)

    def release(self) -> None:
        """Releases the concrete arrays; :meth:`place` cannot be called afterwards."""
        self.given, self._jaxpr, self._create = {}, None, None


def split_checked_model(model: Any, caller: str) -> tuple[ModelStructure, tuple[PyTree, PyTree]]:
    """Returns the structure and ``(parameters, state)`` of what the user has passed as a model."""
    _reject_keras(model, caller)
    form, params, state = split_model(model)
    if not jax.tree.leaves(params):
        raise ValueError(
            f"{caller}: the model, a {type(model).__name__}, has no parameters; expected an NNX or "
            "Equinox module, Linen's variables, or a pytree of arrays."
        )
    for path, leaf in (*leaves_with_paths(params), *leaves_with_paths(state)):
        if would_wrap(leaf):
            raise ValueError(describe_wrapping(f"{caller}: the model's {path!r}"))
    return form, (params, state)


def check_has_values(caller: str, abstract_names: Sequence[str]) -> None:
    """Refuses arrays that were given as shapes, and whose initial values are needed."""
    if abstract_names:
        raise ValueError(
            f"{caller}: the model has only shapes for {abridged(abstract_names, 3)}, and no values "
            "are loaded for them. Pass the function that creates the model, in place of the result "
            "of eval_shape or abstract_state."
        )


def flatten_specs(shapes: tuple[PyTree, PyTree], specs: PyTree, mesh: Mesh) -> list[PartitionSpec]:
    """Returns a validated spec for each leaf of ``(parameters, state)``.

    ``specs`` has one for each parameter. The state is replicated, unless its specs follow.
    """
    params, state = map(leaves_with_paths, shapes)
    given = jax.tree.leaves(specs)
    if len(given) == len(params):
        given += [PartitionSpec()] * len(state)
    pairs = zip([*params, *state], given, strict=True)
    return [fit_spec(path, leaf.shape, spec, mesh, "error", []) for (path, leaf), spec in pairs]


def create_arrays(
    jaxpr: Jaxpr,
    mesh: Mesh,
    specs: dict[str, PartitionSpec],
    compiler_options: dict[str, Any] | None,
) -> dict[str, jax.Array]:
    """Evaluates a jaxpr without inputs, and returns its sharded outputs by path.

    ``specs`` maps each output's path to its spec, in the order of the jaxpr's outputs.
    """
    sharding_by_path = {path: shardings(spec, mesh) for path, spec in specs.items()}
    options = local_autotuning_options(mesh) | (compiler_options or {})
    arrays, rest, arguments = create_repeated_arrays(jaxpr, [], sharding_by_path, options)
    arrays = sync_across_hosts("Trainer", arrays, mesh)

    def create_rest(arguments: list[jax.Array]) -> dict[str, jax.Array]:
        return dict(zip(rest.results, rest.create(arguments), strict=True))

    if rest.results:
        rest_specs = {path: specs[path] for path in rest.results}
        arrays |= init(create_rest, mesh, rest_specs, arguments, compiler_options=compiler_options)
    return arrays


def _prune_outputs(jaxpr: Jaxpr, wanted: Sequence[bool]) -> Jaxpr:
    """Reduces a jaxpr without inputs to the equations that the ``wanted`` outputs need."""
    if all(wanted):
        return jaxpr
    results = list(itertools.compress(jaxpr.outvars, wanted))
    equations = find_needed_equations(jaxpr.eqns, results)
    with no_mesh():
        return jax.make_jaxpr(
            lambda: read_values(run_equations(equations, get_constants(jaxpr)), results)
        )()


def to_abstract(x: Any) -> jax.ShapeDtypeStruct:
    """Returns the shape and dtype that the array has in JAX; float64 usually becomes float32."""
    dtype = jax.dtypes.canonicalize_dtype(x.dtype, allow_extended_dtype=True)
    return jax.ShapeDtypeStruct(x.shape, dtype)


def is_model_factory(model: Any, caller: str) -> bool:
    """Checks whether ``model`` is a function that creates a model, and not a callable module."""
    if isinstance(model, flax.linen.Module):
        raise ValueError(
            f"{caller}: the Linen module {type(model).__name__} has no weights; pass lambda: "
            "module.init(jax.random.key(0), inputs), and call module.apply in loss_fn."
        )
    _reject_keras(model, caller)
    if not callable(model) or holds_modules(model) or any(map(is_array, jax.tree.leaves(model))):
        return False
    try:
        get_signature(model).bind()
    except TypeError as error:
        raise ValueError(
            f"{caller}: the model's function must take no arguments, but: {error}. Wrap it, as in "
            "lambda: Model(nnx.Rngs(0))."
        ) from None
    return True


def _reject_keras(model: Any, caller: str) -> None:
    if (keras := sys.modules.get("keras")) and isinstance(model, keras.layers.Layer):
        raise ValueError(
            f"{caller}: the Keras model {type(model).__name__} is not a pytree; pass the values "
            "of its variables as {'params': trainable, 'state': others}, and call its "
            "stateless_call in loss_fn (see docs/how-to.md)."
        )
