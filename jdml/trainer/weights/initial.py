"""The weights with which training starts: their shapes now, their arrays when they are needed."""

import inspect
import itertools
import sys
from collections.abc import Callable, Sequence
from typing import Any

import flax.linen
import jax
from flax import nnx
from jax.extend.core import ClosedJaxpr
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from jdml._internals.modules import tracers_as_data, without_origins_in_errors
from jdml._typing import PyTree
from jdml.sharding import no_mesh
from jdml.sharding.divisibility import fit_spec
from jdml.sharding.explicit import restore_axis_types, with_auto_axes
from jdml.sharding.host_arrays import put_local_shards
from jdml.sharding.host_weights import check_same_types, sync_across_hosts
from jdml.sharding.paths import holds_modules, leaves_with_paths
from jdml.tracing.dataflow import find_needed_equations
from jdml.tracing.interpret import get_constants, read_values, run_equations
from jdml.tracing.signature import fingerprint
from jdml.tracing.walk import open_jaxpr
from jdml.train.running.batch_arrays import warn_of_wide_integers
from jdml.trainer.task.model_structure import is_array, split_model
from jdml.trainer.weights.creation import create_arrays


class InitialWeights:
    """The first argument of ``Trainer``.

    A function is traced once, and its program later creates the arrays in shards. Arrays that it
    only passes on, such as pretrained ones, are placed like those of a given model.

    Args:
      model: A function without arguments that creates the model, or the model.
      say: Shows a line.
      caller: The name with which errors begin.

    Attributes:
      form: Makes a model from parameters and state.
      shapes: ``(parameters, state)`` as ``ShapeDtypeStruct``s.
      given: The arrays that are not traced, by their numbers among the leaves of ``shapes``.
    """

    def __init__(self, model: Any, log: Callable[[str], None], caller: str = "Trainer") -> None:
        self._jaxpr: ClosedJaxpr | None = None
        self._log, self._caller = log, caller
        self._create = model if _is_model_factory(model, caller) else None
        if self._create is None:
            self._record_model(model)
            return
        try:
            with (
                tracers_as_data(),
                without_origins_in_errors(),
                nnx.use_eager_sharding(False),
                no_mesh(),
            ):
                self._jaxpr = jax.make_jaxpr(lambda: self._record_model(model()))()
        except Exception as error:
            # It may read values, or change an Rngs from outside. A real fault is raised again here.
            self.create_unsharded(f"cannot be traced ({type(error).__name__})")

    def create_unsharded(self, reason: str) -> None:
        """Calls the model's function without tracing it; ``reason`` says what the function does."""
        if self._create is not None:
            with nnx.use_eager_sharding(False), no_mesh():
                self._record_model(self._create())
            self._jaxpr = None
            self._log(
                f"the model's function {reason}, so the model was created whole, and is sharded "
                "afterwards"
            )

    def _record_model(self, model: Any) -> list[jax.Array]:
        """Notes the model's form, shapes and given arrays; returns the traced ones."""
        _reject_keras(model, self._caller)
        self.form, params, state = split_model(model)
        leaves = jax.tree.leaves((params, state))
        if not jax.tree.leaves(params):
            raise ValueError(
                f"{self._caller}: the model, a {type(model).__name__}, has no parameters; expected "
                "an NNX or Equinox module, Linen's variables, or a pytree of arrays."
            )
        for path, x in (*leaves_with_paths(params), *leaves_with_paths(state)):
            warn_of_wide_integers(f"the model's {path!r}", x)
        self.shapes: tuple[PyTree, PyTree] = jax.tree.map(_to_abstract, (params, state))
        self.given = {i: x for i, x in enumerate(leaves) if not isinstance(x, jax.core.Tracer)}
        return [x for i, x in enumerate(leaves) if i not in self.given]

    def place(
        self, mesh: Mesh, specs: PyTree, compiler_options: dict[str, Any] | None = None
    ) -> tuple[PyTree, PyTree]:
        """``(parameters, state)`` on the mesh."""
        structure = jax.tree.structure(self.shapes)
        numbers = range(len(jax.tree.leaves(self.shapes)))
        return jax.tree.unflatten(
            structure, self.place_leaves(mesh, specs, numbers, compiler_options)
        )

    def place_leaves(
        self,
        mesh: Mesh,
        specs: PyTree,
        indices: Sequence[int],
        compiler_options: dict[str, Any] | None = None,
    ) -> list[jax.Array]:
        """The leaves of :meth:`place` with these ascending numbers; no others are computed."""
        params, state = self.shapes
        # Arrays go by their paths, so that a line about seeds that differ between hosts names them.
        paths = [path for path, _ in leaves_with_paths({"model": params, "state": state})]
        if len(set(paths)) < len(paths):  # as with a key that has a slash in it
            paths = [f"{path} ({number})" for number, path in enumerate(paths)]
        spec_of = dict(zip(paths, flatten_specs(self.shapes, specs, mesh), strict=True))
        given = {paths[i]: self.given[i] for i in indices if i in self.given}
        if any(isinstance(x, jax.ShapeDtypeStruct) for x in given.values()):
            raise ValueError(
                f"{self._caller}: the model has shapes in place of weights, which suffice only for "
                "lower(), explain() and loaded weights. Pass the function that creates the model."
            )
        shapes = dict(zip(paths, jax.tree.leaves(self.shapes), strict=True))
        check_same_types(self._caller, shapes, mesh)  # before their initializer is compiled
        placed = {
            path: restore_axis_types(
                put_local_shards(x, NamedSharding(with_auto_axes(mesh), spec_of[path])), mesh
            )
            for path, x in sync_across_hosts(self._caller, given, mesh).items()
        }
        if traced := {paths[i]: spec_of[paths[i]] for i in indices if i not in self.given}:
            wanted = [path in traced for i, path in enumerate(paths) if i not in self.given]
            assert self._jaxpr is not None
            placed |= create_arrays(
                _prune_outputs(self._jaxpr, wanted), mesh, traced, compiler_options
            )
        return [placed[paths[i]] for i in indices]

    def digests(self) -> dict[str, str]:
        """The digest of the model's function, for a checkpoint; none unless it makes all arrays."""
        return {"initializer": fingerprint(self._jaxpr)} if self._jaxpr and not self.given else {}

    @property
    def on_devices(self) -> list[jax.Array]:
        """The given arrays that are JAX's."""
        return [x for x in self.given.values() if isinstance(x, jax.Array)]

    def release(self) -> None:
        """Lets go of the given arrays; :meth:`place` cannot be called afterwards."""
        self.given, self._jaxpr, self._create = {}, None, None


def flatten_specs(shapes: tuple[PyTree, PyTree], specs: PyTree, mesh: Mesh) -> list[PartitionSpec]:
    """The parameters' specs, checked, and then those of the state, which is replicated."""
    params, state = shapes
    pairs = zip(leaves_with_paths(params), jax.tree.leaves(specs), strict=True)
    of_params = [fit_spec(path, x.shape, spec, mesh, "error", []) for (path, x), spec in pairs]
    return of_params + [PartitionSpec()] * len(jax.tree.leaves(state))


def _prune_outputs(jaxpr: ClosedJaxpr, wanted: Sequence[bool]) -> ClosedJaxpr:
    """The part of a jaxpr without arguments that computes some of its results."""
    if all(wanted):
        return jaxpr
    results = list(itertools.compress(open_jaxpr(jaxpr).outvars, wanted))
    equations = find_needed_equations(jaxpr.eqns, results)
    with no_mesh():
        return jax.make_jaxpr(
            lambda: read_values(run_equations(equations, get_constants(jaxpr)), results)
        )()


def _to_abstract(x: Any) -> jax.ShapeDtypeStruct:
    """The shape and dtype that JAX gives this array; float64 is usually float32."""
    dtype = jax.dtypes.canonicalize_dtype(x.dtype, allow_extended_dtype=True)
    return jax.ShapeDtypeStruct(x.shape, dtype)


def _is_model_factory(model: Any, caller: str) -> bool:
    """Whether the argument creates a model; modules with weights can be called too."""
    if isinstance(model, flax.linen.Module):
        raise ValueError(
            f"{caller}: the Linen module {type(model).__name__} has no weights; pass lambda: "
            "module.init(jax.random.key(0), inputs), and call module.apply in loss_fn."
        )
    _reject_keras(model, caller)
    if not callable(model) or holds_modules(model) or any(map(is_array, jax.tree.leaves(model))):
        return False
    try:
        inspect.signature(model).bind()
    except TypeError as error:
        raise ValueError(
            f"{caller}: the model's function must take no arguments, but: {error}. Wrap it, as in "
            "lambda: Model(nnx.Rngs(0))."
        ) from None
    return True


def _reject_keras(model: Any, caller: str) -> None:
    if (keras := sys.modules.get("keras")) and isinstance(model, keras.layers.Layer):
        raise ValueError(
            f"{caller}: the Keras model {type(model).__name__} is no pytree; pass the values of "
            "its variables as {'params': trainable, 'state': others}, and call its stateless_call "
            "in loss_fn (see docs/how-to.md)."
        )
