"""Caches the jaxpr of a function, so that it can be replayed instead of traced again.

The Trainer needs the user's loss in several traces, and tracing a large model is slow. Unlike
``jax.jit``, a replay emits the equations directly into the current trace, with no call around
them::

    cached = CachedTrace(function, shapes)
    result = cached.replay(args) if cached.is_valid_for(args) else function(*args)
"""

import functools
from collections.abc import Callable, Hashable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import Jaxpr, JaxprEqn

from jdml._internals.axes import get_logical_axis_rules
from jdml._internals.equations import is_jaxs_own_derivative
from jdml._internals.tracing import is_only_staged, tracing_context
from jdml._typing import PyTree
from jdml.tracing.call import TracedCall, trace_call
from jdml.tracing.custom_derivatives import trace_custom_derivative
from jdml.tracing.interpret import evaluate
from jdml.tracing.primitives import CUSTOM_DERIVATIVES, get_primitive_name
from jdml.tracing.signature import digest_constant, fingerprint
from jdml.tracing.walk import walk_equations


class CachedTrace:
    """The jaxpr of ``function(*arguments)``, with the cache key under which it is valid.

    As in ``jax.jit``, the key consists of the argument types and JAX's tracing context. Unlike in
    ``jit``, arguments on Auto mesh axes match arguments without a mesh, so a trace remains valid
    after a mesh has been chosen.

    Args:
      function: A function of pytrees of arrays.
      arguments: Its arguments. Arrays may be given as ``jax.ShapeDtypeStruct``.
      axis_names: Axes of size 1 that the function may use in collectives.

    Attributes:
      jaxpr: The jaxpr from the flattened arguments to the flattened results.
      results: The shapes and dtypes of the function's results.
    """

    def __init__(
        self, function: Callable[..., PyTree], arguments: PyTree, axis_names: Sequence[str] = ()
    ) -> None:
        self._function, self._arguments = function, arguments
        self._axes = [(name, 1) for name in axis_names]
        self._derivative_digests: list[str] | None = None  # None until refresh()
        self._trace()

    def _trace(self) -> None:
        """Traces the function, and stores its jaxpr, cache key and constant results (by index)."""

        @functools.wraps(self._function)  # Lets JAX's errors name the function's arguments.
        def call_and_record_key(*tracers: PyTree) -> PyTree:
            self._key = make_cache_key(tracers)
            results = self._function(*tracers)
            leaves = enumerate(jax.tree.leaves(results))
            # A constant, such as a count that is known while tracing, must not become a tracer.
            self._constants = {i: x for i, x in leaves if not isinstance(x, jax.core.Tracer)}
            return results

        trace = jax.make_jaxpr(call_and_record_key, axis_env=self._axes, return_shape=True)
        self.jaxpr, self.results = trace(*self._arguments)
        # NumPy arrays can be modified in place, so hash their values now.
        self._host_digests = [
            digest_constant(x) for x in self.jaxpr.consts if not _is_on_devices(x)
        ]

    def refresh(self) -> None:
        """Retraces the function if it closes over arrays, since they may have been replaced.

        Call this before differentiating the function. It also records the custom derivative rules,
        so that :meth:`is_outdated` can detect changes to them.
        """
        if self.jaxpr.consts:
            self._trace()
        self._derivative_digests = digest_custom_derivatives(self.jaxpr)

    def is_outdated(self) -> bool:
        """Retraces the function, and checks whether its operations or constants have changed."""
        new = CachedTrace(self._function, self._arguments, [name for name, _ in self._axes])
        if self._host_digests != new._host_digests:
            return True
        if (
            self._derivative_digests is not None
            and self._derivative_digests != digest_custom_derivatives(new.jaxpr)
        ):
            return True
        if fingerprint(self.jaxpr, with_consts=False) != fingerprint(new.jaxpr, with_consts=False):
            return True
        on_devices = (filter(_is_on_devices, x.jaxpr.consts) for x in (self, new))
        return not all(map(_are_equal, *on_devices))

    def is_valid_for(self, arguments: PyTree) -> bool:
        """Checks whether :meth:`replay` is equivalent to calling the function in this context."""
        if make_cache_key(arguments) != self._key:
            return False
        pairs = zip(jax.tree.leaves(arguments), self.jaxpr.in_avals, strict=True)
        is_same_call = all(is_only_staged(x) and jax.typeof(x) == aval for x, aval in pairs)
        return is_same_call or self._is_self_contained

    def replay(self, arguments: PyTree) -> PyTree:
        """Evaluates the cached jaxpr, preserving source lines, named scopes and parameters."""
        outputs = evaluate(self.jaxpr, jax.tree.leaves(arguments))
        # A jaxpr returns its literals as Python numbers.
        arrays = {
            i: x if isinstance(x, jax.Array) else jnp.asarray(x) for i, x in enumerate(outputs)
        }
        return jax.tree.unflatten(
            jax.tree.structure(self.results), (arrays | self._constants).values()
        )

    @functools.cached_property
    def _is_self_contained(self) -> bool:
        """Whether the trace is also valid under ``grad`` and for arguments on a mesh."""
        return not any(
            has_user_derivative(x) or has_mesh_in_types(x) for x in walk_equations(self.jaxpr)
        )


def with_cached_traces(function: Callable[..., PyTree]) -> Callable[..., PyTree]:
    """Returns a function of arrays that traces ``function`` once per type, and then replays that.

    Unlike :class:`CachedTrace`, it checks neither JAX's context nor custom derivatives. So it suits
    a function that replays a jaxpr anyway, such as a rewritten loss.
    """
    traces: dict[Hashable, TracedCall] = {}

    def replay(*arguments: PyTree) -> PyTree:
        leaves, structure = jax.tree.flatten(arguments)
        key = structure, *map(jax.typeof, leaves)
        traced = traces.get(key) or trace_call(function, *arguments, trace_all_leaves=True)
        traces[key] = traced._replace(inputs=[])  # They are the caller's tracers.
        # A jaxpr returns its literals as Python numbers.
        return traced.rebuild(list(map(jnp.asarray, evaluate(traced.jaxpr, leaves))))

    return replay


def digest_custom_derivatives(jaxpr: Jaxpr) -> list[str]:
    """Returns digests of user-defined derivative rules, which may read values outside the jaxpr."""
    rules = (trace_custom_derivative(x) for x in walk_equations(jaxpr) if has_user_derivative(x))
    return [fingerprint(x) for rule in rules if rule for x in (rule.forward, rule.backward)]


def _is_on_devices(constant: Any) -> bool:
    return isinstance(constant, jax.Array | jax.Ref)


def _are_equal(old: Any, new: Any) -> bool:
    """Compares two device constants, without reading them if they are the same object.

    The shortcut matters for large constants, such as the weights of a teacher model.
    """
    if old is new or isinstance(old, jax.Ref) or old.is_deleted():
        return old is new
    return digest_constant(old) == digest_constant(new)


def make_cache_key(arguments: PyTree) -> Hashable:
    """Returns JAX's tracing context and the arguments' types, without any Auto mesh."""

    def get_type(x: Any) -> Hashable:
        aval = jax.typeof(x)
        mesh = aval.sharding.mesh
        if mesh.empty or mesh.are_all_axes_auto:
            return aval.shape, aval.dtype, aval.weak_type, aval.memory_space
        return aval

    leaves, structure = jax.tree.flatten(arguments)
    return tracing_context(), get_logical_axis_rules(), *map(get_type, leaves), structure


def has_user_derivative(equation: JaxprEqn) -> bool:
    """Checks whether the equation has a custom derivative that is not defined by JAX itself.

    Such a rule is Python code that runs only under ``grad``. It may close over tracers of the
    original call, or read a setting that was only active then. A replay provides neither.
    """
    return get_primitive_name(equation) in CUSTOM_DERIVATIVES and not is_jaxs_own_derivative(
        equation
    )


def has_mesh_in_types(equation: JaxprEqn) -> bool:
    """Checks whether the equation's types refer to a mesh, which later arguments may not match."""
    types = (x.aval for x in (*equation.invars, *equation.outvars))
    return any(isinstance(x, jax.core.ShapedArray) and not x.sharding.mesh.empty for x in types)
