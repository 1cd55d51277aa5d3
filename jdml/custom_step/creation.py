"""Creates the state of a ``jdml.jit`` step in shards, for ``step.init`` and ``step.restore``.

``TracedState`` traces the user's function without allocating its results. Once the step has been
planned for their types, ``PlannedState`` runs that trace with the planned shardings.

An *index* counts the arrays of the flattened state. A *step index* counts all of the step's
leaves, which include the batch.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import jax
from flax import nnx
from flax.errors import TraceContextError
from jax.extend.core import Var
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

from jdml._internals.refs import discharge_refs
from jdml.aggregate.description import MethodInit, locate_methods, recording_inits
from jdml.custom_step.creation_program import CreationProgram
from jdml.custom_step.eager_sharding import restoring_eager_metadata
from jdml.custom_step.loads import check_loads_are_used, find_loaded_shardings, warn_of_other_meshes
from jdml.custom_step.options import CALLER
from jdml.custom_step.signature import ProgramSignature
from jdml.custom_step.step_layout import check_state_fits
from jdml.sharding.constrain import no_mesh, remove_spec_axes
from jdml.sharding.mesh import WORKERS
from jdml.sharding.multihost.weights import check_same_types, sync_across_hosts
from jdml.sharding.paths import leaves_with_paths
from jdml.sharding.user_mesh.created_specs import read_created_specs
from jdml.sharding.user_mesh.roles import UserMesh
from jdml.sharding.user_mesh.tracer import UserMeshTracer
from jdml.step.capture.arguments import CallArguments, join_arguments
from jdml.step.capture.own_layout import find_named_shardings
from jdml.step.capture.refs import find_refs, to_refs
from jdml.tracing.components import group_by
from jdml.tracing.walk import Atom
from jdml.train.saving.worker_states import WorkerMethod, WorkerState, register_worker_state
from jdml.weights.loading.primitive import inline_loads


def flatten_state(state: Sequence[Any]) -> tuple[list[Any], Callable[..., Any]]:
    """Returns the arrays of a step's leading arguments, and a function that rebuilds them.

    In place of each ``jax.Ref``, it builds a ``RefValue``, unless it gets ``makes_refs=True``.
    """
    call = CallArguments.from_call(tuple(state), {}, {}, ())
    leaves, structure = jax.tree.flatten((call.variables, call.args))
    # `rebuild` must not close over `call`, which would keep the arrays alive.
    graphdef = call.graphdef
    module_positions = list(call.modules)

    def rebuild(leaves: Sequence[Any], makes_refs: bool = False) -> tuple[Any, ...]:
        variables, args = jax.tree.unflatten(structure, leaves)
        if makes_refs:
            variables, args = to_refs((variables, args), {})
        modules = {}
        if module_positions:
            modules = dict(zip(module_positions, nnx.merge(graphdef, variables), strict=True))
        return tuple(join_arguments(modules, args))

    return leaves, rebuild


class TracedState:
    """The function that creates a state, traced once. It holds the arrays that it closes over.

    Args:
      create: Returns a tuple of the step's leading arguments, or only the first.
      num_workers: The size of the worker dim to add, or None for a step without workers.
      user: The user's own mesh, if any.

    Attributes:
      types: The type of each array of the state, with the worker dim.
      existing: Index → array, for the arrays that existed before, such as pretrained weights.
      jaxpr: Computes the arrays that are not in ``existing``.
      atoms: For each array, the jaxpr's result, or a new variable if it is in ``existing``.
      rebuild: Builds the tuple of arguments from its arrays.
      has_refs: Whether the state holds a ``jax.Ref``.
      is_tuple: Whether ``create`` has returned a tuple.
      methods: The methods in its optimizers, with the paths of their states in that tuple.
      inits: For each method, the call of its ``init``, with types in place of arrays.
      param_indices: For each method and each of its parameters, the indices of the arrays of the
        state that start as that parameter.
    """

    def __init__(
        self, create: Callable[[], Any], num_workers: int | None, user: UserMesh | None
    ) -> None:
        self.num_workers = num_workers
        axes = [(WORKERS, num_workers)] if num_workers else []
        tracer = UserMeshTracer(CALLER, user)
        trace = jax.make_jaxpr(lambda: tracer.call(lambda: self._record(create)), axis_env=axes)
        with jax.set_mesh(None):
            closed = trace()
            if self.has_refs:
                closed = discharge_refs(closed)
            self.jaxpr = inline_loads(closed, axes)
        results = iter(self.jaxpr.outvars)
        self.atoms: list[Atom] = []
        for index in range(len(self.types)):
            is_new = index not in self.existing
            self.atoms.append(next(results) if is_new else Var(jax.typeof(self.existing[index])))
        check_loads_are_used(self.jaxpr)
        if user is not None:
            self._add_shardings(user, read_created_specs(tracer, closed))

    def _record(self, create: Callable[[], Any]) -> list[Any]:
        """Calls ``create`` under the trace, and returns the arrays that it computes.

        A jaxpr can return only arrays, so all else about the state is stored in attributes here.
        """
        # `no_mesh` keeps Flax from sharding annotated variables. That would replace their arrays,
        # by whose identity the methods' states and parameters are found below.
        with restoring_eager_metadata(), no_mesh(), recording_inits() as inits:
            created = _call_create(create)
        self.is_tuple = type(created) is tuple
        state = created if self.is_tuple else (created,)
        leaves, self.rebuild = flatten_state(state)
        self.has_refs = bool(find_refs(state))
        self.methods = locate_methods(inits, state)
        self.inits = [init.without_arrays() for init in inits]
        self.param_indices = [_find_params(init, leaves) for init in inits]
        worker_shape = (self.num_workers,) if self.num_workers else ()
        # Weak types are dropped, as in a checkpoint, so a resumed run has the same program.
        avals = map(jax.typeof, leaves)
        self.types = [jax.ShapeDtypeStruct((*worker_shape, *x.shape), x.dtype) for x in avals]
        self.existing = {i: x for i, x in enumerate(leaves) if not isinstance(x, jax.core.Tracer)}
        return [leaf for index, leaf in enumerate(leaves) if index not in self.existing]

    def _add_shardings(self, user: UserMesh, spec_by_result: dict[int, P]) -> None:
        """Records in the types how ``create`` has sharded arrays on the user's mesh."""
        index_by_result = [index for index in range(len(self.types)) if index not in self.existing]
        specs = {index_by_result[result]: spec for result, spec in spec_by_result.items()}
        given = find_named_shardings(self.existing) | find_loaded_shardings(self.jaxpr, self.atoms)
        for index, sharding in given.items():
            if sharding.mesh.shape == user.mesh.shape:
                specs[index] = sharding.spec
        for index, spec in specs.items():
            if not any(spec):
                continue
            if self.num_workers:
                axis = user.user_names.get(WORKERS)
                spec = P(axis, *remove_spec_axes(spec, frozenset({str(axis)})))
            self.types[index] = self.types[index].update(sharding=NamedSharding(user.mesh, spec))


class PlannedState(NamedTuple):
    """A traced state with the shardings that the step has planned for it.

    Attributes:
      traced: The function that creates the state.
      signature: The plan of the step's inputs and outputs.
      step_indices: The step index of each array of the state.
      overridden: The step indices of the parameters that the step changes after a method's update,
        as by a projection.
    """

    traced: TracedState
    signature: ProgramSignature
    step_indices: list[int]
    overridden: set[int]

    @property
    def abstract_leaves(self) -> list[jax.ShapeDtypeStruct]:
        """The type and the sharding of each array of the state."""
        return [self.signature.abstract_leaves[i] for i in self.step_indices]

    def get_unstacked_shardings(self) -> list[NamedSharding]:
        """Returns the shardings of the arrays without their worker dim."""
        shardings = [self.signature.shardings[i] for i in self.step_indices]
        if not self.signature.workers:
            return shardings
        return [sharding.update(spec=P(*sharding.spec[1:])) for sharding in shardings]

    def create(self) -> Any:
        """Returns the result of the user's function, on the mesh."""
        check_state_fits(self.signature)
        warn_of_other_meshes(self.traced.jaxpr, self.signature)
        return self.with_refs(self.hand_over(self.create_leaves()))

    def create_leaves(
        self, wanted: Sequence[int] | None = None, known: Mapping[int, jax.Array] | None = None
    ) -> list[Any]:
        """Creates arrays of the state; each device computes or receives only its shards.

        Args:
          wanted: The indices of the arrays to create; by default all.
          known: Index → array, for restored arrays. Their weights replace the initial ones.
        """
        traced = self.traced
        wanted = range(len(traced.types)) if wanted is None else wanted
        mesh = self.signature.mesh.value
        infos = self.signature.layout.analysis.step.infos
        paths = [infos[i].path for i in self.step_indices]
        check_same_types(CALLER, dict(zip(paths, traced.types, strict=True)), mesh)
        on_devices = [x.with_memory_kind("device") for x in self.get_unstacked_shardings()]
        program = CreationProgram(
            traced.jaxpr,
            {traced.atoms[index]: array for index, array in traced.existing.items()},
            list(zip(traced.atoms, on_devices, strict=True)),
            mesh,
            traced.num_workers,
            self._select_weights(known or {}),
        )
        types = self.abstract_leaves
        with jax.set_mesh(None):
            results = [traced.atoms[index] for index in wanted]
            leaves = program.run(results, [types[index].sharding for index in wanted])
            named = {paths[index]: leaf for index, leaf in zip(wanted, leaves, strict=True)}
            # A seed in the function itself can differ between processes too.
            named = sync_across_hosts(CALLER, named, mesh)
        return [named[paths[index]] for index in wanted]

    def _select_weights(self, known: Mapping[int, jax.Array]) -> dict[Var, jax.Array]:
        """Returns the weights among these arrays, by the variables of their initial values."""
        analysis = self.signature.layout.analysis
        weights = {}
        # A frozen teacher may start as the same array as a trained parameter, which then wins.
        for group in (analysis.weights, analysis.params):
            for index, array in known.items():
                atom = self.traced.atoms[index]
                if isinstance(atom, Var) and self.step_indices[index] in group:
                    weights[atom] = self.signature.user_mesh.to_planner(array)
        return weights

    def hand_over(self, leaves: Sequence[Any]) -> Any:
        """Returns the state on the user's mesh. With workers, registers it for checkpoints."""
        leaves = self.signature.user_mesh.to_user(leaves)
        if self.signature.workers:
            description, index_by_path = self.describe_workers()
            named = {path: leaves[index] for path, index in index_by_path.items()}
            register_worker_state(description, named)
        return self.assemble(leaves)

    def assemble(self, leaves: Sequence[Any]) -> Any:
        """Returns what the user's function returns, with these arrays."""
        state = self.traced.rebuild(leaves)
        return state if self.traced.is_tuple else state[0]

    def with_refs(self, state: Any) -> Any:
        """Returns a created or restored state with its Refs, in place of their ``RefValue``s."""
        if not self.traced.has_refs:
            return state
        leaves, rebuild = flatten_state((state,))
        return rebuild(leaves, makes_refs=True)[0]

    def describe_workers(self) -> tuple[WorkerState, dict[str, int]]:
        """Returns the description of a state with workers, and the array index for each path."""
        traced = self.traced
        index_by_id = {id(leaf): index for index, leaf in enumerate(traced.types)}
        types = {}
        first_paths: dict[int, str] = {}
        # Unlike among the step's leaves, a tied NNX variable appears here at each of its paths.
        for path, leaf in leaves_with_paths(traced.rebuild(traced.types)):
            if id(leaf) in index_by_id:  # Other leaves are static, such as strings.
                types[path] = leaf
                first_paths.setdefault(index_by_id[id(leaf)], path)
        methods = self._describe_methods(first_paths)
        state = WorkerState(self.signature.user_mesh, WORKERS, types, methods)

        # Paths start with a position so far: "0/kernel" becomes "model/kernel".
        argument_names = {}
        for info in self.signature.layout.analysis.step.infos:
            argument_names[str(info.argument)] = info.path.partition("/")[0]
        state = state.move(argument_names)
        index_by_path = {path: index_by_id[id(leaf)] for path, leaf in state.types.items()}
        return state, index_by_path

    def _describe_methods(self, paths: dict[int, str]) -> list[WorkerMethod]:
        """Returns each method with the paths of its parameters, given the path of each array."""
        traced = self.traced
        analysis = self.signature.layout.analysis
        trained = analysis.params or analysis.weights

        def find_path(copies: list[int]) -> str | None:
            # A moving average may have started as the same array, so prefer the trained copy.
            for index in copies:
                if self.step_indices[index] in trained:
                    return paths[index]
            return paths[copies[0]] if copies else None

        methods = []
        for init, method, param_indices in zip(
            traced.inits, traced.methods, traced.param_indices, strict=True
        ):
            param_paths = []
            is_overridden = []
            for copies in param_indices:
                param_paths.append(find_path(copies))
                is_overridden.append(any(self.step_indices[i] in self.overridden for i in copies))
            methods.append(
                WorkerMethod(
                    *method, init.state, init.params, param_paths, is_overridden, init.method
                )
            )
        return methods


def _call_create(create: Callable[[], Any]) -> Any:
    try:
        return create()
    except TraceContextError as error:
        error.add_note(
            f"{CALLER}: the function that creates the state is traced, so it cannot change an NNX "
            "object from outside, such as nnx.Rngs. Create such objects inside it."
        )
        raise
    except jax.errors.JAXTypeError as error:
        error.add_note(
            f"{CALLER}: the function that creates the state is traced, so it cannot read an "
            "array's value. Compute that value outside it, or under jax.ensure_compile_time_eval()."
        )
        raise


def _find_params(init: MethodInit, leaves: list[Any]) -> list[list[int]]:
    """Finds each parameter of a method among the leaves, by its identity."""
    indices_by_id = group_by(range(len(leaves)), lambda index: id(leaves[index]))
    found = [indices_by_id.get(id(param), []) for param in jax.tree.leaves(init.params)]
    # Some methods define the final model, which is otherwise the plain mean of the workers' models.
    defines_final_model = init.description.result or init.description.model_weight
    if defines_final_model and not all(found):
        raise ValueError(
            f"{CALLER}: the state does not contain the arrays with which {init.description.name} "
            "was initialized, so the method's result cannot be matched with the model. Pass the "
            "same parameters to the optimizer's init, after any jdml.load."
        )
    return found
