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

from jdml.tracing.custom_rules import passes_of
from jdml.tracing.flow import EquationT, made_by
from jdml.tracing.primitives import (
    CUSTOM_DERIVATIVES,
    Kind,
    is_checkpoint,
    kind_of,
    name_of,
    params_of,
)
from jdml.tracing.walk import AnyJaxpr, Atom, bodies, dtype_of, open_jaxpr, shape_of


def signature(equation: JaxprEqn, with_gradient: bool = False) -> Hashable:
    """Equal only for equations that differ at most in the values of their operands.

    Args:
      equation: Any equation; calls and loops are compared by their bodies.
      with_gradient: Whether custom derivatives must agree too. They are Python functions, which may
        close over other constants although the forward passes are equal, so they are traced.
    """
    name, types = name_of(equation), tuple(map(type_of, equation.invars))
    if name in CUSTOM_DERIVATIVES and with_gradient:
        if (passes := passes_of(equation)) is None:
            return _Same(equation)
        return (
            signature(equation),
            _of_jaxpr(passes.forward, False),
            _of_jaxpr(passes.backward, False),
        )
    # The other parameters of these calls are functions that do not change the value.
    if name in (*CUSTOM_DERIVATIVES, "custom_vmap_call") or is_checkpoint(equation):
        return name, _of_jaxpr(bodies(equation)[0].jaxpr, with_gradient)
    params = (
        (key, _of_parameter(x, with_gradient)) for key, x in sorted(params_of(equation).items())
    )
    # Two primitives may have one name.
    return name, equation.primitive, _random_setting(equation), types, *params


def wiring(
    inputs: Iterable[Var],
    equations: Sequence[EquationT],
    outputs: Iterable[Atom],
    describe: Callable[[EquationT], Hashable],
) -> Hashable:
    """Equal only if ``describe`` finds the equations equal, and they are connected alike."""
    numbers = {x: i for i, x in enumerate((*inputs, *made_by(equations)))}

    def places(atoms: Iterable[Atom]) -> Hashable:
        return tuple(digest_of(x.val) if isinstance(x, Literal) else numbers[x] for x in atoms)

    return *((describe(x), places(x.invars)) for x in equations), places(outputs)


def identity(
    inputs: Sequence[Var], equations: Sequence[JaxprEqn], outputs: Iterable[Atom]
) -> Hashable:
    """Equal only for programs that can replace each other; bodies must be the same objects."""

    def describe(x: JaxprEqn) -> Hashable:
        return x.primitive, x.ctx, *x.params.items(), *(atom.aval for atom in x.invars)

    return *(x.aval for x in inputs), wiring(inputs, equations, outputs, describe)


def fingerprint(jaxpr: AnyJaxpr, with_consts: bool = True) -> str:
    """A digest of a jaxpr with its constants, which another process can compare with its own.

    A parameter that is a Python function counts only by its name. Without ``with_consts``, the
    arrays that the jaxpr and its bodies close over are not read.
    """
    known: dict[int, str] = {}

    def describe(equation: JaxprEqn) -> Hashable:
        inner = {x.name for x in bodies(equation)}
        params = [(name, x) for name, x in params_of(equation).items() if name not in inner]
        of_bodies = [of_jaxpr(x.jaxpr) for x in bodies(equation)]
        return name_of(equation), _random_setting(equation), *params, *of_bodies

    def of_jaxpr(jaxpr: AnyJaxpr) -> str:
        if id(jaxpr) not in known:  # equal layers share their bodies
            inner = open_jaxpr(jaxpr)
            program = wiring((*inner.constvars, *inner.invars), inner.eqns, inner.outvars, describe)
            consts = getattr(jaxpr, "consts", ()) if with_consts else ()
            text = repr((program, *map(digest_of, consts)))
            text = re.sub(r" at 0x[0-9a-f]+", "", text)  # addresses differ between processes
            known[id(jaxpr)] = hashlib.sha256(text.encode()).hexdigest()
        return known[id(jaxpr)]

    return of_jaxpr(jaxpr)


def type_of(atom: Atom) -> tuple[tuple[int, ...], Any]:
    """The shape and the dtype of a variable or a literal."""
    return shape_of(atom), dtype_of(atom)


def is_key(x: Any) -> bool:
    """Whether an array, a shape or a type is that of typed random keys."""
    return hasattr(x, "dtype") and jnp.issubdtype(x.dtype, jax.dtypes.prng_key)


def digest_of(constant: Any) -> Hashable:
    """Equal only for equal constants."""
    if isinstance(constant, jax.core.Tracer):
        return _Same(constant)
    if is_key(constant):
        with jax.ensure_compile_time_eval():
            return constant.dtype, digest_of(jax.random.key_data(constant))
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


def _random_setting(equation: JaxprEqn) -> bool | None:
    """The setting that changes an equation's random numbers, although it is no parameter."""
    if kind_of(equation) is not Kind.RANDOM:
        return None
    with equation.ctx.manager:
        return jax.threefry_partitionable.value


def _of_parameter(value: Any, with_gradient: bool) -> Hashable:
    if hasattr(value, "eqns"):
        return _of_jaxpr(value, with_gradient)
    if isinstance(value, tuple | list):
        return tuple(_of_parameter(x, with_gradient) for x in value)
    if isinstance(value, float | complex | np.inexact):  # 0.0 == -0.0, but nan != nan
        return digest_of(value)
    return value if isinstance(value, Hashable) else _Same(value)


def _of_jaxpr(jaxpr: AnyJaxpr, with_gradient: bool) -> Hashable:
    inner, describe = open_jaxpr(jaxpr), functools.partial(signature, with_gradient=with_gradient)
    return (
        tuple(map(digest_of, getattr(jaxpr, "consts", ()))),
        tuple(map(type_of, inner.invars)),
        wiring((*inner.constvars, *inner.invars), inner.eqns, inner.outvars, describe),
    )
