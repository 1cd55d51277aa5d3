"""Hashable signatures for testing whether equations or jaxprs compute the same function.

Passes use signatures to recognize identical layers and to reuse work. Variable names are ignored::

    b:f32[8] = sin a
    d:f32[8] = sin c   # same signature
    f:f32[4] = sin e   # different signature

Signatures are conservative: equal signatures imply the same computation, but not the reverse.
Unknown primitives need no rule, and parameters that are not hashable are compared by identity.
"""

import functools
import hashlib
import re
from collections.abc import Callable, Hashable, Iterable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import Jaxpr, JaxprEqn, Literal, Var

from jdml.tracing.custom_derivatives import trace_custom_derivative
from jdml.tracing.dataflow import collect_outputs
from jdml.tracing.primitives import (
    CUSTOM_DERIVATIVES,
    OpKind,
    get_equation_params,
    get_op_kind,
    get_primitive_name,
    is_checkpoint,
)
from jdml.tracing.walk import Atom, get_bodies, get_dtype, get_shape


def equation_signature(equation: JaxprEqn, with_gradient: bool = False) -> Hashable:
    """Returns a key that is equal only for equations that differ at most in their operand values.

    Args:
      equation: Any equation. Calls and loops are compared by their bodies.
      with_gradient: Whether custom derivative rules must match too. The rules are traced, because
        they can close over different constants even if the forward passes are equal.
    """
    name, types = get_primitive_name(equation), tuple(map(get_shape_and_dtype, equation.invars))
    if name in CUSTOM_DERIVATIVES and with_gradient:
        if (derivative := trace_custom_derivative(equation)) is None:
            return _Same(equation)
        return (
            equation_signature(equation),
            _jaxpr_signature(derivative.forward, False),
            _jaxpr_signature(derivative.backward, False),
        )
    # The other parameters of these calls are functions that do not change the value.
    if name in (*CUSTOM_DERIVATIVES, "custom_vmap_call") or is_checkpoint(equation):
        return name, _jaxpr_signature(get_bodies(equation)[0].jaxpr, with_gradient)
    params = (
        (key, _parameter_signature(x, with_gradient))
        for key, x in sorted(get_equation_params(equation).items())
    )
    # Include the primitive itself, because two primitives can have the same name.
    return name, equation.primitive, _get_threefry_setting(equation), types, *params


def dataflow_signature[EquationT: JaxprEqn](
    inputs: Iterable[Var],
    equations: Sequence[EquationT],
    outputs: Iterable[Atom],
    describe: Callable[[EquationT], Hashable],
) -> Hashable:
    """Returns a key made of ``describe(equation)`` for each equation, and their connections."""
    ids = {x: i for i, x in enumerate((*inputs, *collect_outputs(equations)))}

    def identify(atoms: Iterable[Atom]) -> Hashable:
        return tuple(digest_constant(x.val) if isinstance(x, Literal) else ids[x] for x in atoms)

    return *((describe(x), identify(x.invars)) for x in equations), identify(outputs)


def program_signature(
    inputs: Sequence[Var], equations: Sequence[JaxprEqn], outputs: Iterable[Atom]
) -> Hashable:
    """Returns a key that is equal only for interchangeable lists of equations.

    Unlike in :func:`equation_signature`, nested jaxprs are compared by identity.
    """

    def describe(x: JaxprEqn) -> Hashable:
        return x.primitive, x.ctx, *hashable_params(x), *(atom.aval for atom in x.invars)

    return *(x.aval for x in inputs), dataflow_signature(inputs, equations, outputs, describe)


def hashable_params(equation: JaxprEqn) -> list[tuple[str, Hashable]]:
    """Returns an equation's parameters and their names, for use in a key."""
    return [(name, _as_hashable(value)) for name, value in equation.params.items()]


def _as_hashable(value: Any) -> Hashable:
    # The type does not tell. The rule of a custom_vjp has a hash only without nondiff_argnums.
    try:
        hash(value)
    except TypeError:
        return _Same(value)
    return value


def fingerprint(jaxpr: Jaxpr, with_consts: bool = True) -> str:
    """Returns a SHA-256 digest of a jaxpr that can be compared across processes.

    A parameter that is a Python function contributes only its name. If ``with_consts`` is False,
    the arrays that the jaxpr and its bodies close over are not read.
    """
    cache: dict[int, str] = {}

    def describe(equation: JaxprEqn) -> Hashable:
        inner = {x.name for x in get_bodies(equation)}
        params = [
            (name, _in_fixed_order(x))
            for name, x in get_equation_params(equation).items()
            if name not in inner
        ]
        body_digests = [digest_jaxpr(x.jaxpr) for x in get_bodies(equation)]
        return get_primitive_name(equation), _get_threefry_setting(equation), *params, *body_digests

    def digest_jaxpr(jaxpr: Jaxpr) -> str:
        if id(jaxpr) not in cache:  # Identical layers share their jaxprs.
            program = dataflow_signature(
                (*jaxpr.constvars, *jaxpr.invars), jaxpr.eqns, jaxpr.outvars, describe
            )
            consts = jaxpr.consts if with_consts else ()
            text = repr((program, *map(digest_constant, consts)))
            text = re.sub(r" at 0x[0-9a-f]+", "", text)  # Addresses differ between processes.
            cache[id(jaxpr)] = hashlib.sha256(text.encode()).hexdigest()
        return cache[id(jaxpr)]

    return digest_jaxpr(jaxpr)


def _in_fixed_order(value: Any) -> Any:
    """Sorts a set, such as the axes of a ``shard_map``, whose order depends on the hash seed."""
    if isinstance(value, frozenset) and len(value) > 1:
        return sorted(value, key=repr)
    return value


def get_shape_and_dtype(atom: Atom) -> tuple[tuple[int, ...], Any]:
    """Returns the shape and dtype of a variable or a literal."""
    return get_shape(atom), get_dtype(atom)


def is_prng_key(x: Any) -> bool:
    """Checks whether an array or an abstract value has a typed PRNG key dtype."""
    return hasattr(x, "dtype") and jnp.issubdtype(x.dtype, jax.dtypes.prng_key)


def is_key_like(x: Any) -> bool:
    """Checks whether an array holds typed PRNG keys, or has the type of one legacy key."""
    return is_prng_key(x) or (x.dtype == jnp.uint32 and x.shape == (2,))


def digest_constant(constant: Any) -> Hashable:
    """Returns a key that is equal only for equal constants; unreadable ones compare by identity."""
    if isinstance(constant, jax.core.Tracer):
        return _Same(constant)
    if is_prng_key(constant):
        with jax.ensure_compile_time_eval():
            return constant.dtype, digest_constant(jax.random.key_data(constant))
    is_global = isinstance(constant, jax.Array) and not constant.is_fully_addressable
    # This process can only read its local shards.
    if is_global and not constant.is_fully_replicated:
        return _Same(constant)
    array = np.asarray(constant)
    return array.shape, array.dtype, hashlib.sha256(array.tobytes()).digest()


class _Same:
    """A wrapper that compares by identity, and keeps its object alive so that the id stays unique.

    The class name can enter a :func:`fingerprint` through ``repr``, and checkpoints store those.
    """

    def __init__(self, value: Any) -> None:
        self._value = value

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _Same) and other._value is self._value

    def __hash__(self) -> int:
        return id(self._value)


def _get_threefry_setting(equation: JaxprEqn) -> bool | None:
    """Returns ``jax_threefry_partitionable`` for a random operation, and otherwise None.

    The setting changes the random numbers, but it is not among the equation's parameters.
    """
    if get_op_kind(equation) is not OpKind.RANDOM:
        return None
    with equation.ctx.manager:
        return jax.threefry_partitionable.value


def _parameter_signature(value: Any, with_gradient: bool) -> Hashable:
    if hasattr(value, "eqns"):
        return _jaxpr_signature(value, with_gradient)
    if isinstance(value, tuple | list):
        return tuple(_parameter_signature(x, with_gradient) for x in value)
    # Compare floats by their bits, because 0.0 == -0.0 and nan != nan.
    if isinstance(value, float | complex | np.inexact):
        return digest_constant(value)
    return _as_hashable(value)


def _jaxpr_signature(jaxpr: Jaxpr, with_gradient: bool) -> Hashable:
    describe = functools.partial(equation_signature, with_gradient=with_gradient)
    return (
        tuple(map(digest_constant, jaxpr.consts)),
        tuple(map(get_shape_and_dtype, jaxpr.invars)),
        dataflow_signature((*jaxpr.constvars, *jaxpr.invars), jaxpr.eqns, jaxpr.outvars, describe),
    )
