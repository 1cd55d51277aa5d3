"""Tells whether two equations, or two lists of them, compute the same function."""

import functools
import hashlib
import re
from collections.abc import Callable, Hashable, Iterable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import JaxprEqn, Literal, Var

from jdml.tracing.custom_derivatives import trace_custom_derivative
from jdml.tracing.dataflow import EquationT, collect_outputs
from jdml.tracing.primitives import (
    CUSTOM_DERIVATIVES,
    OpKind,
    get_op_kind,
    is_checkpoint,
    name_of,
    params_of,
)
from jdml.tracing.walk import AnyJaxpr, Atom, get_bodies, get_dtype, get_shape, open_jaxpr


def equation_signature(equation: JaxprEqn, with_gradient: bool = False) -> Hashable:
    """Equal only for equations that differ at most in the values of their operands.

    Args:
      equation: Any equation; calls and loops are compared by their bodies.
      with_gradient: Whether custom derivatives must agree too. They are Python functions, which may
        close over other constants although the forward passes are equal, so they are traced.
    """
    name, types = name_of(equation), tuple(map(get_shape_and_dtype, equation.invars))
    if name in CUSTOM_DERIVATIVES and with_gradient:
        if (passes := trace_custom_derivative(equation)) is None:
            return _Same(equation)
        return (
            equation_signature(equation),
            _jaxpr_signature(passes.forward, False),
            _jaxpr_signature(passes.backward, False),
        )
    # The other parameters of these calls are functions that do not change the value.
    if name in (*CUSTOM_DERIVATIVES, "custom_vmap_call") or is_checkpoint(equation):
        return name, _jaxpr_signature(get_bodies(equation)[0].jaxpr, with_gradient)
    params = (
        (key, _parameter_signature(x, with_gradient))
        for key, x in sorted(params_of(equation).items())
    )
    # Two primitives may have one name.
    return name, equation.primitive, _get_threefry_setting(equation), types, *params


def dataflow_signature(
    inputs: Iterable[Var],
    equations: Sequence[EquationT],
    outputs: Iterable[Atom],
    describe: Callable[[EquationT], Hashable],
) -> Hashable:
    """Equal only if ``describe`` finds the equations equal, and they are connected alike."""
    numbers = {x: i for i, x in enumerate((*inputs, *collect_outputs(equations)))}

    def places(atoms: Iterable[Atom]) -> Hashable:
        return tuple(
            digest_constant(x.val) if isinstance(x, Literal) else numbers[x] for x in atoms
        )

    return *((describe(x), places(x.invars)) for x in equations), places(outputs)


def program_signature(
    inputs: Sequence[Var], equations: Sequence[JaxprEqn], outputs: Iterable[Atom]
) -> Hashable:
    """Equal only for programs that can replace each other; bodies must be the same objects."""

    def describe(x: JaxprEqn) -> Hashable:
        return x.primitive, x.ctx, *x.params.items(), *(atom.aval for atom in x.invars)

    return *(x.aval for x in inputs), dataflow_signature(inputs, equations, outputs, describe)


def fingerprint(jaxpr: AnyJaxpr, with_consts: bool = True) -> str:
    """A digest of a jaxpr with its constants, which another process can compare with its own.

    A parameter that is a Python function counts only by its name. Without ``with_consts``, the
    arrays that the jaxpr and its bodies close over are not read.
    """
    known: dict[int, str] = {}

    def describe(equation: JaxprEqn) -> Hashable:
        inner = {x.name for x in get_bodies(equation)}
        params = [(name, x) for name, x in params_of(equation).items() if name not in inner]
        of_bodies = [of_jaxpr(x.jaxpr) for x in get_bodies(equation)]
        return name_of(equation), _get_threefry_setting(equation), *params, *of_bodies

    def of_jaxpr(jaxpr: AnyJaxpr) -> str:
        if id(jaxpr) not in known:  # equal layers share their bodies
            inner = open_jaxpr(jaxpr)
            program = dataflow_signature(
                (*inner.constvars, *inner.invars), inner.eqns, inner.outvars, describe
            )
            consts = getattr(jaxpr, "consts", ()) if with_consts else ()
            text = repr((program, *map(digest_constant, consts)))
            text = re.sub(r" at 0x[0-9a-f]+", "", text)  # addresses differ between processes
            known[id(jaxpr)] = hashlib.sha256(text.encode()).hexdigest()
        return known[id(jaxpr)]

    return of_jaxpr(jaxpr)


def get_shape_and_dtype(atom: Atom) -> tuple[tuple[int, ...], Any]:
    """The shape and the dtype of a variable or a literal."""
    return get_shape(atom), get_dtype(atom)


def is_prng_key(x: Any) -> bool:
    """Whether an array, a shape or a type is that of typed random keys."""
    return hasattr(x, "dtype") and jnp.issubdtype(x.dtype, jax.dtypes.prng_key)


def digest_constant(constant: Any) -> Hashable:
    """Equal only for equal constants."""
    if isinstance(constant, jax.core.Tracer):
        return _Same(constant)
    if is_prng_key(constant):
        with jax.ensure_compile_time_eval():
            return constant.dtype, digest_constant(jax.random.key_data(constant))
    is_global = isinstance(constant, jax.Array) and not constant.is_fully_addressable
    if is_global and not constant.is_fully_replicated:  # this process can read only its shards
        return _Same(constant)
    array = np.asarray(constant)
    return array.shape, array.dtype, hashlib.sha256(array.tobytes()).digest()


class _Same:
    """Equal only for one object. It keeps that alive, because a new object could reuse its id."""

    def __init__(self, value: Any) -> None:
        self._value = value

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _Same) and other._value is self._value

    def __hash__(self) -> int:
        return id(self._value)


def _get_threefry_setting(equation: JaxprEqn) -> bool | None:
    """The setting that changes an equation's random numbers, although it is no parameter."""
    if get_op_kind(equation) is not OpKind.RANDOM:
        return None
    with equation.ctx.manager:
        return jax.threefry_partitionable.value


def _parameter_signature(value: Any, with_gradient: bool) -> Hashable:
    if hasattr(value, "eqns"):
        return _jaxpr_signature(value, with_gradient)
    if isinstance(value, tuple | list):
        return tuple(_parameter_signature(x, with_gradient) for x in value)
    if isinstance(value, float | complex | np.inexact):  # 0.0 == -0.0, but nan != nan
        return digest_constant(value)
    return value if isinstance(value, Hashable) else _Same(value)


def _jaxpr_signature(jaxpr: AnyJaxpr, with_gradient: bool) -> Hashable:
    inner, describe = (
        open_jaxpr(jaxpr),
        functools.partial(equation_signature, with_gradient=with_gradient),
    )
    return (
        tuple(map(digest_constant, getattr(jaxpr, "consts", ()))),
        tuple(map(get_shape_and_dtype, inner.invars)),
        dataflow_signature((*inner.constvars, *inner.invars), inner.eqns, inner.outvars, describe),
    )
