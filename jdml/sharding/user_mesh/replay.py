"""Evaluates a jaxpr that was traced on the user's mesh, on the planner's mesh::

    before: y = constrain(x @ w, P("batch", "tp"))            # Auto axes
    after:  y = constrain(x @ w, P("data", "model"))

    before: y = reshard(dot(x, w, out_sharding=P("batch")), P())   # Explicit axes
    after:  y = dot(x, w)

Constraints, collectives and ``shard_map`` calls get the planner's axis names. Explicit layouts are
dropped by default, because a jaxpr does not tell the user's from those that JAX has derived. The
operations, their source lines and their results stay the same. An operation that cannot be
translated raises ``ValueError`` with its line.
"""

import abc
import contextlib
import dataclasses
import functools
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NoReturn, Self

import jax
import jax.numpy as jnp
from jax.extend.core import Jaxpr, JaxprEqn
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from jdml._internals.axes import binding_axes, checking_varying_axes, get_bound_axes
from jdml._internals.meshes import (
    MeshContext,
    convert_jvp_rule,
    convert_kernel,
    convert_literal_type,
    convert_stored_types,
)
from jdml.sharding.constrain import manual_axes, remove_spec_axes, renaming_rules
from jdml.sharding.operations.region import varying_axes
from jdml.sharding.trees.divisibility import fit_spec
from jdml.sharding.user_mesh.methods import planner_call_p
from jdml.sharding.user_mesh.roles import UserMesh, rename_spec
from jdml.sharding.user_mesh.shard_maps import PIECES, map_over_shards
from jdml.tracing.custom_derivatives import TracedDerivative, make_custom_vjp, trace_both_passes
from jdml.tracing.interpret import bind, interpret, use_source_info
from jdml.tracing.primitives import get_named_axes, get_primitive_name
from jdml.tracing.walk import describe_location, walk_equations

_AXIS_PARAMS = ("axes", "axis_name", "positions_axis")
_PLACEMENT_PARAMS = ("in_shardings", "out_shardings", "devices", "srcs")

StatisticFinder = Callable[[JaxprEqn, str], str | None]
"""Returns a line of a ``shard_map`` that uses a statistic of one shard along this axis, if any."""


class HiddenJaxpr(abc.ABC):
    """A parameter of an equation, with a jaxpr that other passes do not enter."""

    jaxpr: Jaxpr

    @abc.abstractmethod
    def map_jaxpr(self, function: Callable[[Jaxpr], Jaxpr]) -> Self:
        """Returns a copy with ``function`` applied to its jaxpr."""


@dataclasses.dataclass(frozen=True)
class Replay:
    """The translation of one trace.

    Attributes:
      caller: The name that prefixes errors.
      user: The two meshes.
      source: The context in which the user's code was traced.
      target: The planner's mesh, or one worker's part of it.
      taken_axes: The planner's axes that the step maps over, and that specs must leave out.
      names: The new name of each axis in a collective.
      check_vma: The setting of the user's surrounding ``shard_map``.
      keeps_layouts: Whether Explicit layouts become constraints, for a step without a planner.
      find_statistic: Checks each ``shard_map`` over one of ``taken_axes``.
    """

    caller: str
    user: UserMesh
    source: MeshContext
    target: Mesh
    taken_axes: frozenset[str]
    names: Mapping[str, str]
    check_vma: bool = False
    keeps_layouts: bool = False
    find_statistic: StatisticFinder | None = None
    # Layers share the jaxprs of jitted functions, and later passes rely on that to save time.
    _bodies: dict[Any, Any] = dataclasses.field(default_factory=dict, init=False)

    def evaluate(self, jaxpr: Jaxpr, *arguments: Any) -> list[Any]:
        """Evaluates a jaxpr of the user's in the current context."""
        rule = functools.partial(self._evaluate_equation, MeshContext.current())
        return interpret(jaxpr, arguments, rule, self._convert_constant)

    def _evaluate_equation(
        self, context: MeshContext, equation: JaxprEqn, operands: list[Any]
    ) -> Sequence[Any]:
        # The equation keeps its other settings, such as its XLA metadata.
        with equation.ctx.manager, context.enter():
            with use_source_info(equation):
                results = self._replace(equation, operands)
            if results is not None:
                return results
            results = bind(equation, operands, self._convert_params(equation))
            layout = equation.params.get("out_sharding") if self.keeps_layouts else None
            if isinstance(layout, NamedSharding) and any(layout.spec.partitions):
                return [self._constrain(result, layout.spec) for result in results]
            return results

    def _replace(self, equation: JaxprEqn, operands: list[Any]) -> Sequence[Any] | None:
        """Evaluates an equation for which new parameters are not enough; else returns None."""
        params = equation.params
        match get_primitive_name(equation):
            case "reshard" | "sharding_constraint" if self.keeps_layouts:
                layout = params.get("dst_sharding") or params["sharding"]
                return [self._constrain(operands[0], layout.spec)]
            case "reshard":
                return operands
            case "sharding_constraint":
                if manual_axes().issuperset(self.target.axis_names):
                    return operands
                sharding = self._convert_placement(params["sharding"])
                return jax.lax.with_sharding_constraint(operands, sharding)
            case "shard_map":
                return self._map_over_shards(equation)(*operands)
            case "pvary":
                axes = self._select_manual(params["axes"])
                return jax.lax.pcast(operands, axes, to="varying") if axes else operands
            case "psum_invariant" if self.taken_axes:
                return [_sum_over_axes(operands[0], self._rename(params["axes"]))]
            case "custom_vjp_call":
                return self._make_custom_vjp(equation)(None, *operands)
            case planner_call_p.name:
                return params["call"](*operands)
        return None

    def _constrain(self, array: jax.Array, spec: P) -> jax.Array:
        """Applies a layout of the user's. A dim that cannot be sharded evenly is replicated."""
        if manual_axes().issuperset(self.target.axis_names):
            return array
        spec = remove_spec_axes(rename_spec(spec, self.user.planner_names), self.taken_axes)
        spec = fit_spec(self.caller, jax.typeof(array).shape, spec, self.target, "replicate")
        sharding = spec if manual_axes() else NamedSharding(self.target, spec)
        return jax.lax.with_sharding_constraint(array, sharding)

    def _convert_params(self, equation: JaxprEqn) -> dict[str, Any]:
        params = dict(equation.params)
        primitive = get_primitive_name(equation)
        if primitive == "pallas_call":
            return self._convert_kernel_params(equation)
        for name, value in params.items():
            if name in _AXIS_PARAMS:
                params[name] = self._rename(value)
            elif name in _PLACEMENT_PARAMS:
                params[name] = tuple(map(self._convert_placement, value))
            elif name == "ctx_mesh":
                params[name] = MeshContext.current().concrete
            else:
                params[name] = self._convert_param(value)
        if primitive == "custom_jvp_call":
            return convert_jvp_rule(params, self._make_rule_converter(equation))
        return convert_stored_types(params, self._convert_type)

    def _convert_kernel_params(self, equation: JaxprEqn) -> dict[str, Any]:
        params = equation.params
        for inner in walk_equations(params["jaxpr"]):
            if any(self._rename(axis) != axis for axis in get_named_axes(inner)):
                self._refuse(equation, "names a mesh axis. Name that axis for its role")
        # A compiled kernel sees only one device's blocks, so its mesh does not matter.
        if params["interpret"]:
            params = convert_kernel(params, self._retrace)
        return params | {"out_avals": self._convert_param(params["out_avals"])}

    def _convert_param(self, value: Any) -> Any:
        if isinstance(value, NamedSharding):  # the layout of a result
            return None
        if isinstance(value, jax.core.ShapedArray):
            return self._convert_type(value)
        if isinstance(value, HiddenJaxpr):
            return value.map_jaxpr(self._retrace)
        if hasattr(value, "eqns"):
            return self._retrace(value)
        if isinstance(value, tuple):  # such as the branches of a cond
            items = list(map(self._convert_param, value))
            if any(new is not old for new, old in zip(items, value, strict=True)):
                return getattr(value, "_make", tuple)(items)
        return value

    def _retrace(self, jaxpr: Any) -> Any:
        """Returns the translation of a nested jaxpr."""
        key = (jaxpr, MeshContext.current())
        if key not in self._bodies:
            types = [self._convert_type(variable.aval) for variable in jaxpr.invars]
            traced = jax.make_jaxpr(functools.partial(self.evaluate, jaxpr))(*types)
            # Passes recognize JAX's own functions, such as softmax, by their debug info.
            self._bodies[key] = traced.replace(debug_info=jaxpr.debug_info)
        return self._bodies[key]

    def _convert_type(self, aval: Any) -> Any:
        if hasattr(aval, "inner_aval"):  # a Ref
            return aval.update(inner_aval=self._convert_type(aval.inner_aval))
        if not isinstance(aval, jax.core.ShapedArray):  # a token
            return aval
        varying = frozenset(self._select_manual(tuple(varying_axes(aval))))
        return aval.update(
            sharding=NamedSharding(jax.sharding.get_abstract_mesh(), P()),
            manual_axis_type=jax.sharding.ManualAxisType(varying=varying),
        )

    def _convert_constant(self, constant: Any) -> Any:
        if isinstance(constant, jax.core.Tracer):
            return constant
        if not isinstance(constant, jax.Array):
            return convert_literal_type(constant, self._convert_type)
        with jax.core.eval_context(), MeshContext.empty().enter():
            return self.user.to_planner(constant)

    def _convert_placement(self, sharding: Any) -> Any:
        """Translates the sharding of a constraint, a ``jit`` or a ``device_put``."""
        if not isinstance(sharding, NamedSharding):
            return sharding
        if sharding.mesh.axis_names != self.user.mesh.axis_names:
            return sharding  # JAX accepts another mesh of the same devices.
        spec = rename_spec(sharding.spec, self.user.planner_names)
        spec = remove_spec_axes(spec, self.taken_axes | manual_axes())
        mesh = jax.sharding.get_abstract_mesh() if manual_axes() else self.target
        return sharding.update(mesh=mesh, spec=spec)

    def _rename(self, axes: Any) -> Any:
        return jax.tree.map(lambda axis: self.names.get(axis, axis), axes)

    def _select_manual(self, axes: tuple[str, ...]) -> tuple[str, ...]:
        """Renames the axes, and keeps those that types can name."""
        return tuple(axis for axis in self._rename(axes) if axis in manual_axes())

    def _map_over_shards(self, equation: JaxprEqn) -> Callable[..., Sequence[Any]]:
        params = equation.params
        planner_names = self.user.planner_names
        if any(spec.unreduced or spec.reduced for spec in params["in_specs"] + params["out_specs"]):
            self._refuse(equation, "has unreduced or reduced specs. Use psum in its body")
        if self.source.omits_unit_axes:  # The body has the shapes of whole arrays.
            self._refuse(
                equation,
                "needs arguments that its Explicit axes divide, with the shardings in its "
                "in_specs. Place or reshard them, or give the mesh Auto axes",
            )
        sizes = {}
        names = dict(self.names)
        for axis in sorted(params["newly_manual_axes"]):
            name = planner_names[axis]
            sizes[name] = params["mesh"].shape[axis]
            if name in self.taken_axes:
                names[axis] = PIECES + name
                self._check_pieces(equation, axis)
        inside = dataclasses.replace(self, names=names, check_vma=params["check_vma"])
        return map_over_shards(
            functools.partial(inside.evaluate, params["jaxpr"]),
            [rename_spec(spec, planner_names) for spec in params["in_specs"]],
            [rename_spec(spec, planner_names) for spec in params["out_specs"]],
            mesh=self.target,
            sizes=sizes,
            taken_axes=self.taken_axes.intersection(sizes),
            check_vma=params["check_vma"],
        )

    def _check_pieces(self, equation: JaxprEqn, axis: str) -> None:
        num_pieces = equation.params["mesh"].shape[axis]
        if num_pieces == 1 or self.find_statistic is None:
            return
        if line := self.find_statistic(equation, axis):
            self._refuse(
                equation,
                f"splits each worker's batch into {num_pieces} shards again, which changes the "
                f"per-shard statistic at {line}. Use the current mesh and bare specs, not a Mesh "
                "object",
            )

    def _refuse(self, equation: JaxprEqn, problem: str) -> NoReturn:
        operation = f"{get_primitive_name(equation)} at {describe_location(equation)}"
        raise ValueError(f"{self.caller}: the {operation} {problem}.")

    # A custom derivative is Python code of the user's, which runs only when it is differentiated.

    @contextlib.contextmanager
    def _returning_to(self, equation: JaxprEqn, bound_axes: dict[str, int]) -> Iterator[None]:
        """Restores the context in which the user's code has created an equation."""
        with (
            self.source.enter(),
            equation.ctx.manager,
            binding_axes(add_user_names(bound_axes, self.names)),
            checking_varying_axes(self.check_vma),
            renaming_rules(self.source.concrete, self.user.user_names),
        ):
            yield

    def _make_rule_converter(self, equation: JaxprEqn) -> Callable[..., Jaxpr]:
        context = MeshContext.current()
        bound_axes = get_bound_axes()

        def convert(trace_rule: Callable[[], Jaxpr]) -> Jaxpr:
            with self._returning_to(equation, bound_axes):
                jaxpr = trace_rule()
            with context.enter(), binding_axes(bound_axes):
                return self._retrace(jaxpr)

        return convert

    def _make_custom_vjp(self, equation: JaxprEqn) -> Callable[..., list[Any]]:
        bound_axes = get_bound_axes()

        @functools.cache
        def get_rule() -> TracedDerivative:
            with self._returning_to(equation, bound_axes):
                return trace_both_passes(equation)

        def evaluate(jaxpr: Jaxpr, *operands: Any) -> list[jax.Array]:
            return list(map(jnp.asarray, self.evaluate(jaxpr, *operands)))

        return make_custom_vjp(
            equation,
            lambda _, *operands: evaluate(equation.params["call_jaxpr"], *operands),
            lambda _, *operands: evaluate(get_rule().forward, *operands),
            lambda _, *arguments: evaluate(get_rule().backward, *arguments),
        )


def add_user_names(bound_axes: dict[str, int], names: Mapping[str, str]) -> dict[str, int]:
    """Adds the user's name for each bound axis, given the user's name → the bound name."""
    return bound_axes | {own: bound_axes[name] for own, name in names.items() if name in bound_axes}


def _sum_over_axes(array: jax.Array, axes: tuple[Any, ...]) -> jax.Array:
    """Works like ``psum``, which cannot take the axis of a ``vmap`` under ``check_vma``."""
    if mesh_axes := tuple(axis for axis in axes if axis in manual_axes()):
        array = jax.lax.psum(array, mesh_axes)
    for axis in axes:
        if axis not in mesh_axes:
            # `all_gather` has the same check, so only its primitive is applied.
            with checking_varying_axes(False):
                gather = jax.make_jaxpr(functools.partial(jax.lax.all_gather, axis_name=axis))(0.0)
            array = bind(gather.eqns[-1], [array])[0].sum(0, array.dtype)
    return array
