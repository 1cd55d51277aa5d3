"""Flattens the arguments of a step, and traces the step as a function of those arrays.

The other modules refer to an array of the arguments by its index in this flat list of leaves.
"""

import contextlib
import copy
import dataclasses
from collections.abc import Callable, Hashable, Mapping, Sequence
from typing import Any, NamedTuple, Self

import jax
import numpy as np
from jax.extend.core import Jaxpr
from jax.sharding import Mesh
from jax.sharding import PartitionSpec as P

from jdml._internals.debugging import get_function_name, is_about_traced_argument, report_as
from jdml._typing import PyTree
from jdml.compiler.analysis.shard_statistics import find_shard_statistic
from jdml.compiler.loss_passes.calls import try_rewrite
from jdml.custom_step.eager_sharding import restoring_eager_metadata
from jdml.custom_step.gradient_call import recording
from jdml.custom_step.options import CALLER, JitOptions
from jdml.custom_step.pins import PinReader
from jdml.sharding.annotations import AnnotationReader
from jdml.sharding.batches.samples import describe_examples, resolve_sample_dims
from jdml.sharding.constrain import no_mesh, use_rules
from jdml.sharding.mesh import get_batch_axes
from jdml.sharding.paths import leaves_with_paths
from jdml.sharding.user_mesh.caller import get_callers_context
from jdml.sharding.user_mesh.roles import UserMesh
from jdml.sharding.user_mesh.tracer import UserMeshTracer
from jdml.step.capture.arguments import CallArguments, parameter_positions
from jdml.step.capture.function import PureStep
from jdml.step.capture.leaves import is_static
from jdml.step.capture.reader import CallStructure
from jdml.step.capture.tracebacks import hide_own_frames
from jdml.step.capture.user_mesh import translate_options
from jdml.step.capture.variables import flag_nnx_params
from jdml.tracing.forwarding import forward_unchanged


def flatten_call(call: CallArguments) -> tuple[list[Any], CallStructure]:
    """Returns the leaves of a call, NNX variables first, and a cache key for its structure."""
    leaves, treedef = jax.tree.flatten((call.variables, call.args))
    context_mesh = get_callers_context()
    structure = CallStructure(
        call.graphdef, tuple(call.modules), call.keywords, treedef, context_mesh
    )
    return leaves, structure


LeafTypes = tuple[tuple[tuple[int, ...], Any], ...]
"""The shape and the dtype of each leaf."""


def get_leaf_types(leaves: Sequence[Any]) -> LeafTypes:
    """Returns the types as JAX sees them, as a cache key."""
    return tuple((aval.shape, aval.dtype) for aval in map(jax.typeof, leaves))


def to_abstract(x: Any) -> jax.ShapeDtypeStruct:
    """Returns the type of an array or a number, without its sharding."""
    aval = jax.typeof(x)
    return jax.ShapeDtypeStruct(aval.shape, aval.dtype, weak_type=aval.weak_type)


class StepTrace(NamedTuple):
    """A step's jaxpr, from the leaves to the flattened ``results``: ``(variables, outputs)``.

    ``pinned_results`` has the specs from ``out_shardings``, by result index.
    """

    jaxpr: Jaxpr
    results: PyTree
    pinned_results: Mapping[int, P]


@dataclasses.dataclass(frozen=True)
class LeafInfo:
    """The place of a leaf in the call.

    Attributes:
      argument: The index of its argument.
      path: Its unique path, which starts with the argument's name.
      is_nnx_param: Whether it is the value of an ``nnx.Param``.
      is_donated: Whether the user has donated its argument, or it is in a ``jax.Ref``.
    """

    argument: int
    path: str
    is_nnx_param: bool
    is_donated: bool


class FlatUserStep:
    """The user's step as a function of leaves, for one structure of arguments. It holds no arrays.

    Attributes:
      name: The name of the user's function.
      pure: The step as a function of NNX variables and other arguments.
      structure: The pytree structure of ``(variables, args)``.
      infos: The place of each leaf.
      num_variables: The number of leading leaves that belong to NNX objects.
      given_dims: Leaf index → batch dim or None, for the leaves that ``sample_dims`` covers.
      tracer: Calls the step on the user's own mesh, if it has one.
      pinned_leaves: Leaf index → spec on the user's mesh, from ``in_shardings``.
      is_planned: Whether the planner may rewrite the step's losses, and lays out its activations.
        It is False for ``jit_step``, where the user gives the layout.
    """

    is_planned = True

    def __init__(
        self, function: Callable[..., Any], options: JitOptions, call: CallArguments
    ) -> None:
        hide_own_frames()
        self._function = function
        self.name = get_function_name(function)
        self.options = options
        self.pure = PureStep(options.caller, function, call, may_add_variables=not options.workers)
        self.structure: Any = jax.tree.structure((call.variables, call.args))
        self.num_variables = len(jax.tree.leaves(call.variables))
        self.tracer = UserMeshTracer(options.caller, None)
        leaves = jax.tree.leaves((call.variables, call.args))
        self._passed_shardings = [getattr(leaf, "sharding", None) for leaf in leaves]
        self._passed_ranks = list(map(np.ndim, leaves))
        self.infos: list[LeafInfo] = []
        self.given_dims: dict[int, int | None] = {}
        donated = call.select_indices(options.donated, parameter_positions(function))
        check_arguments(call, options)
        self.pinned_leaves: dict[int, P] = {}
        self._pins = None
        if options.has_pins:
            static = call.select_indices(options.static, parameter_positions(function))
            self._pins = PinReader(options, call, static)
        ref_leaves = set(self.pure.ref_leaves)
        if ref_leaves and options.workers:
            raise ValueError(
                f"{CALLER}: a jax.Ref does not work with workers=, whose arrays get a worker dim. "
                "Use arrays, or NNX variables without ref=True."
            )
        taken_paths: set[str] = set()
        for argument, tree in _list_argument_trees(call):
            name = call.names[argument]
            if name in options.argument_dims and jax.tree.leaves(tree):
                dims = resolve_sample_dims(options.caller, tree, options.argument_dims[name])
                for leaf_index, dim in enumerate(dims, start=len(self.infos)):
                    self.given_dims[leaf_index] = dim
            named_leaves = leaves_with_paths({name: tree})
            for (path, _), is_nnx_param in zip(named_leaves, flag_nnx_params(tree), strict=True):
                unique_path = make_unique(path, taken_paths)
                is_donated = argument in donated or len(self.infos) in ref_leaves
                self.infos.append(LeafInfo(argument, unique_path, is_nnx_param, is_donated))

    def on_mesh(self, user: UserMesh | None) -> Self:
        """Returns the step for the user's own mesh, with jdml's axis names in its options."""
        step = copy.copy(self)
        step.options = translate_options(self.options, user)
        # With workers, `find_shard_statistic` finds per-shard statistics in a user's shard_map.
        step.tracer = UserMeshTracer(
            self.options.caller, user, find_shard_statistic, keeps_layouts=not self.is_planned
        )
        if self._pins:
            step.pinned_leaves = self._pins.read_inputs(user.mesh if user else None)
        return step

    @property
    def has_explicit_arguments(self) -> bool:
        """Whether any leaf was passed on a mesh with Explicit axes."""
        shardings = (x for x in self._passed_shardings if isinstance(x, jax.NamedSharding))
        return any(sharding.mesh.explicit_axes for sharding in shardings)

    def get_batch_axes(self, mesh: Mesh) -> tuple[str, ...]:
        """Returns the mesh axes that shard the examples."""
        return get_batch_axes(mesh)

    def list_declared_state(self, trace: StepTrace) -> list[int]:
        """Returns the leaves that never count as the batch. A hook for ``jit_step``."""
        return []

    def guess_batch_dims(self, types: Sequence[Any], error: Exception) -> dict[int, int | None]:
        """Returns the batch dims that are known without a trace, after one raised ``error``."""
        return self.given_dims

    def describe_examples(self, leaves: Sequence[Any], batch_dims: Mapping[int, int]) -> str:
        """Returns a clause that names the leaves in ``batch_dims``, and ``sample_dims=``."""
        batch = {self.infos[index].path: leaves[index] for index in batch_dims}
        dims = {self.infos[index].path: dim for index, dim in batch_dims.items()}
        return describe_examples(batch, dims)

    def get_user_specs(self, leaves: Sequence[Any]) -> list[P]:
        """Returns the specs that the leaves have in the user's own program, on the user's mesh.

        These come from ``in_shardings``, the passed arrays or their annotations, in this order.
        """
        assert self.tracer.user is not None
        mesh = self.tracer.user.mesh
        shapes = [jax.ShapeDtypeStruct(leaf.shape, leaf.dtype) for leaf in leaves]
        specs = AnnotationReader(self.structure.unflatten(shapes), mesh).read_result_specs()
        for index, sharding in enumerate(self._passed_shardings):
            if isinstance(sharding, jax.NamedSharding) and sharding.mesh.shape == mesh.shape:
                num_worker_dims = self._passed_ranks[index] - shapes[index].ndim
                specs[index] = P(*sharding.spec[num_worker_dims:])
        specs |= self.pinned_leaves
        return [specs.get(index, P()) for index in range(len(leaves))]

    def trace(
        self, leaves: Sequence[Any], mesh: Mesh | None, axes: Mapping[str, int] | None = None
    ) -> StepTrace:
        """Traces the step, recording each ``jdml.value_and_grad`` as one equation.

        Args:
          leaves: Arrays or their types.
          mesh: The mesh for the model's own sharding constraints, if it is known.
          axes: The sizes of further axes that the step may use in collectives.
        """
        paths = [info.path for info in self.infos]
        rules = self.options.rules
        context: contextlib.AbstractContextManager[None] = no_mesh()
        if mesh is not None and rules is not None:
            context = use_rules(mesh, rules)

        def record(*leaves: Any) -> PyTree:
            with recording(self.is_planned):
                return self.pure(*self.structure.unflatten(leaves))

        def step(*leaves: Any) -> PyTree:
            return self.tracer.call(
                record,
                *leaves,
                mesh=mesh,
                get_specs=lambda: self.get_user_specs(leaves),
                reported_as=(self._function, paths),
            )

        report_as(step, self._function, paths)
        trace = jax.make_jaxpr(step, axis_env=list((axes or {}).items()), return_shape=True)
        try:
            with restoring_eager_metadata(get_callers_context().concrete.axis_names), context:
                jaxpr, results = trace(*leaves)
        except TypeError as error:
            if is_about_traced_argument(error):
                error.add_note(
                    f"{self.options.caller}: Python numbers and bools are traced, as by jax.jit, "
                    "unless static_argnames lists them."
                )
            raise
        if not axes:
            jaxpr = try_rewrite(forward_unchanged, jaxpr, "tell the weights from the changed state")
        pinned = {}
        if self._pins:
            user = self.tracer.user
            pinned = self._pins.read_results(user.mesh if user else None, self.pure, results)
        return StepTrace(jaxpr, results, pinned)


def _list_argument_trees(call: CallArguments) -> list[tuple[int, PyTree]]:
    """Returns ``(argument index, pytree)`` pairs in the order of the leaves.

    An argument such as ``(model, key)`` appears twice: with its NNX variables, and with the rest.
    """
    trees = []
    for module_index, argument in enumerate(call.modules):
        trees.append((argument, call.variables.get(module_index)))
    trees.extend(enumerate(call.args))
    return trees


def make_unique(path: str, taken: set[str]) -> str:
    """Marks a repeated path, which arises because paths omit attributes named ``value``."""
    while path in taken:
        path += "'"
    taken.add(path)
    return path


def check_arguments(call: CallArguments, options: JitOptions) -> None:
    """Raises ``ValueError`` for an argument that the step cannot take, and names it."""
    for name in options.argument_dims:
        if name not in call.names:
            raise ValueError(
                f"{options.caller}: sample_dims names {name!r}, but the arguments are "
                f"{list(call.names)}. Its keys are names of arguments, as in "
                "{'batch': {'frames': 1, 'priors': None}}."
            )
    args = dict(zip(call.names, call.args, strict=True))
    for tree in (call.select_by_name(call.modules), args):
        for path, leaf in leaves_with_paths(tree, is_leaf=is_static):
            _check_leaf(options.caller, path, leaf)


def _check_leaf(caller: str, path: str, leaf: Any) -> None:
    if isinstance(leaf, np.ndarray) and leaf.dtype.kind in "OSUMm":  # objects, strings or times
        raise ValueError(
            f"{caller}: {path} has the dtype {leaf.dtype}, but JAX takes only numbers; remove it."
        ) from None
    if is_static(leaf) and not isinstance(leaf.value, Hashable):
        raise ValueError(
            f"{caller}: {path} is static, but a {type(leaf.value).__name__} can change without "
            "the step being traced again. Pass a hashable value, such as a frozen dataclass."
        )
