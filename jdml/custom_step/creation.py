"""Creates the state of a custom step in shards."""

import contextlib
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from flax import nnx
from flax.errors import TraceContextError
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

from jdml.aggregate.description import MethodInit, locate_methods, recording_inits
from jdml.custom_step.arguments import to_abstract
from jdml.custom_step.options import CALLER
from jdml.custom_step.program import ProgramSignature
from jdml.runtime.warn import warn_once_per_job
from jdml.sharding.constrain import no_mesh
from jdml.sharding.host_arrays import put_local_shards
from jdml.sharding.host_weights import check_same_types, local_autotuning_options, sync_across_hosts
from jdml.sharding.jit_arguments import CallArguments, join_arguments
from jdml.sharding.paths import leaves_with_paths
from jdml.sharding.place import check_no_tracers
from jdml.train.saving.worker_states import WorkerMethod, WorkerState
from jdml.train.state import strip_weak_type
from jdml.train.step.assembly import WORKERS


def flatten_state(state: Sequence[Any]) -> tuple[list[Any], Callable[[Sequence[Any]], Any]]:
    """Returns the arrays of a step's leading arguments, and a function that rebuilds the tuple.

    The arrays are in the order that they have among the leaves of a call.
    """
    call = CallArguments.from_call(tuple(state), {}, {}, (), by_node=True)
    check_no_tracers(call.graphdef)
    leaves, structure = jax.tree.flatten((call.variables, call.args))
    graphdef, positions = call.graphdef, list(call.modules)

    def rebuild(leaves: Sequence[Any]) -> tuple[Any, ...]:
        variables, args = jax.tree.unflatten(structure, leaves)
        modules = nnx.merge(graphdef, variables) if positions else ()
        return tuple(join_arguments(dict(zip(positions, modules, strict=True)), args))

    return leaves, rebuild


class TracedState:
    """The function that creates a state, traced once. It holds the arrays that it closes over.

    Args:
      create: Returns a tuple of the step's leading arguments, or only the first.
      num_workers: The size of the worker dim to add, or None for a step without workers.

    Attributes:
      types: The type of each array of the state, with the worker dim.
      existing: Index → array, for the arrays that existed before, such as pretrained weights.
      constants: The other arrays that ``create`` reads.
      rebuild: Builds the tuple of arguments from its arrays.
      is_tuple: Whether ``create`` has returned a tuple.
      methods: The methods in its optimizers, with the paths of their states in that tuple.
      inits: For each method, the call of its ``init``, with types in place of arrays.
      param_indices: For each method and each of its parameters, the indices of the arrays of the
        state that start as that parameter.
    """

    def __init__(self, create: Callable[[], Any], num_workers: int | None) -> None:
        self._num_workers = num_workers

        def create_leaves() -> list[Any]:
            with no_mesh(), recording_inits() as inits:
                created = create()
            self.is_tuple = type(created) is tuple
            state = created if self.is_tuple else (created,)
            _restore_eager_sharding(state)
            leaves, self.rebuild = flatten_state(state)
            self.methods = locate_methods(inits, state)
            self.inits = list(map(_without_arrays, inits))
            self.param_indices = [_find_params(x, leaves) for x in inits]
            self.existing = {
                i: x for i, x in enumerate(leaves) if not isinstance(x, jax.core.Tracer)
            }
            self.types = list(map(to_abstract, leaves))
            return [x for x in leaves if isinstance(x, jax.core.Tracer)]

        axes = [(WORKERS, num_workers)] if num_workers else []
        with jax.set_mesh(None):
            closed = jax.make_jaxpr(create_leaves, axis_env=axes)()
        self._jaxpr, self.constants = closed.jaxpr, list(closed.consts)
        # A checkpoint has no weak types, so without them a resumed run has the same program.
        leading = (num_workers,) if num_workers else ()
        self.types = [jax.ShapeDtypeStruct((*leading, *x.shape), x.dtype) for x in self.types]

    def evaluate(self, existing: dict[int, Any], constants: list[Any]) -> list[Any]:
        """Computes the arrays of the state from the values of the attributes of these names."""

        def on_worker() -> list[Any]:
            computed = iter(jax.core.eval_jaxpr(self._jaxpr, constants))
            # The copy keeps a step that donates its state from deleting the caller's array.
            leaves = [
                jnp.copy(existing[i]) if i in existing else next(computed)
                for i in range(len(self.types))
            ]
            return strip_weak_type(leaves)

        if self._num_workers is None:
            return on_worker()
        return jax.vmap(on_worker, axis_name=WORKERS, axis_size=self._num_workers)()


class PlannedState(NamedTuple):
    """The traced creation of a state, its plan, and the indices of its arrays among the leaves.

    ``overridden`` has the indices of the leaves for which the step overrides a method's result.
    """

    traced: TracedState
    signature: ProgramSignature
    indices: list[int]
    overridden: set[int]

    @property
    def abstract_leaves(self) -> list[jax.ShapeDtypeStruct]:
        """The type and the sharding of each array of the state."""
        return [self.signature.abstract_leaves[i] for i in self.indices]

    def get_unstacked_shardings(self) -> list[NamedSharding]:
        """Returns the shardings of the arrays without their worker dim."""
        shardings = [self.signature.shardings[i] for i in self.indices]
        return [x.update(spec=P(*x.spec[1:])) if self.signature.workers else x for x in shardings]

    def create(self) -> list[Any]:
        """Creates the arrays; each device computes or receives only its shards."""
        traced, mesh = self.traced, self.signature.mesh.value
        paths = [self.signature.layout.analysis.step.infos[i].path for i in self.indices]
        check_same_types(CALLER, dict(zip(paths, traced.types, strict=True)), mesh)
        existing, constants = sync_across_hosts(CALLER, (traced.existing, traced.constants), mesh)
        unstacked = self.get_unstacked_shardings()
        existing = {i: put_local_shards(x, unstacked[i]) for i, x in existing.items()}
        # A large constant is usually a pretrained weight that the function casts or copies.
        shapes = (x.shape[1:] if self.signature.workers else x.shape for x in traced.types)
        by_shape, replicated = dict(zip(shapes, unstacked, strict=True)), NamedSharding(mesh, P())
        constants = [put_local_shards(x, by_shape.get(np.shape(x), replicated)) for x in constants]
        jitted = jax.jit(
            traced.evaluate,
            out_shardings=[x.sharding for x in self.abstract_leaves],
            compiler_options=local_autotuning_options(mesh),
        )
        with jax.set_mesh(None):
            leaves = jax.block_until_ready(jitted(existing, constants))
            # A seed in the function itself can differ between processes too.
            named = sync_across_hosts(CALLER, dict(zip(paths, leaves, strict=True)), mesh)
        return [named[path] for path in paths]

    def assemble(self, leaves: Sequence[Any]) -> Any:
        """Returns what the user's function returns, with these arrays."""
        state = self.traced.rebuild(leaves)
        return state if self.traced.is_tuple else state[0]

    def describe_workers(self) -> tuple[WorkerState, dict[str, int]]:
        """Returns the description of a state with workers, and the array index for each path."""
        traced, analysis = self.traced, self.signature.layout.analysis
        index_of = {id(x): i for i, x in enumerate(traced.types)}
        # Unlike the step's leaves, these have a tied NNX variable at each of its paths.
        named = leaves_with_paths(traced.rebuild(traced.types))
        types = {path: x for path, x in named if id(x) in index_of}
        paths = {index_of[id(x)]: path for path, x in reversed(types.items())}
        trained = analysis.params or analysis.weights

        def find_path(copies: list[int]) -> str | None:
            # A moving average may have started as the same array as the parameter.
            copies = [i for i in copies if self.indices[i] in trained] or copies
            return paths[copies[0]] if copies else None

        def is_overridden(copies: list[int]) -> bool:
            return any(self.indices[i] in self.overridden for i in copies)

        calls = zip(traced.inits, traced.methods, traced.param_indices, strict=True)
        methods = [
            WorkerMethod(x, y.path, list(map(find_path, params)), list(map(is_overridden, params)))
            for x, y, params in calls
        ]
        names = {str(x.argument): x.path.partition("/")[0] for x in analysis.step.infos}
        state = WorkerState(self.signature.mesh.value, WORKERS, types, methods).move(names)
        return state, {path: index_of[id(x)] for path, x in state.types.items()}


def _restore_eager_sharding(state: Sequence[Any]) -> None:
    """Undoes the effect of ``no_mesh`` on NNX's metadata, which is part of the pytree structure.

    Annotated variables keep it, because with eager sharding their copies would need a mesh.
    """
    for x in jax.tree.leaves(state, is_leaf=lambda x: isinstance(x, nnx.Variable)):
        metadata = x.get_metadata() if isinstance(x, nnx.Variable) else {}
        if metadata.get("eager_sharding") is False and "out_sharding" not in metadata:
            # A variable from outside the trace cannot be changed, and keeps its setting.
            with contextlib.suppress(TraceContextError):
                x.set_metadata(eager_sharding=nnx.using_eager_sharding())


def _without_arrays(init: MethodInit) -> MethodInit:
    params, state = jax.tree.map(to_abstract, (init.params, init.state))
    return init._replace(params=params, state=state)


def _find_params(init: MethodInit, leaves: list[Any]) -> list[list[int]]:
    """Finds each parameter of a method among the leaves, by its identity."""
    indices: dict[int, list[int]] = {}
    for i, x in enumerate(leaves):
        indices.setdefault(id(x), []).append(i)
    found = [indices.get(id(x), []) for x in jax.tree.leaves(init.params)]
    if (init.description.result or init.description.model_weight) and not all(found):
        warn_once_per_job(
            f"{CALLER}: the state does not contain the arrays with which {init.description.name} "
            "was initialized, so consensus() returns the workers' plain mean, and not the method's "
            "result. Pass the same parameters to the optimizer's init."
        )
    return found
