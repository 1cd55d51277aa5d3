"""Stores a loop's cache in 16 bits, if the program only ever reads it in 16 bits.

With ``precision=``, attention casts its keys and values. A float32 cache is then cast as a whole
for each token. A cast commutes with operations that only move elements, so this pass casts what is
written instead, and the results stay the same::

    # before                                    # after
    cache = cache.at[position].set(key)         cache = cache.at[position].set(key.astype(bfloat16))
    scores = query @ cache.astype(bfloat16).T   scores = query @ cache.T

An array is *wide* if some reader needs it in float32. A loop's other carries become *narrow*.
"""

import functools
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import Jaxpr, JaxprEqn, Var

from jdml.compiler.loss_passes.calls import with_optional_rewrite
from jdml.compiler.loss_passes.in_place_scans import has_own_types, is_write
from jdml.tracing.dataflow import filter_variables
from jdml.tracing.interpret import (
    bind,
    bind_while,
    bind_with_bodies,
    evaluate,
    is_plain_call,
    use_source_info,
)
from jdml.tracing.primitives import OpKind, get_op_kind, get_primitive_name, is_checkpoint
from jdml.tracing.walk import get_bodies, get_dtype, get_scan_counts, walk_bodies, walk_equations

_LOOPS = (OpKind.SCAN, OpKind.WHILE)


def with_narrow_caches(function: Callable[..., Any], dtype: str) -> Callable[..., Any]:
    """Applies :func:`narrow_caches` whenever the function is traced."""
    rewrite = functools.partial(narrow_caches, dtype=dtype)
    return with_optional_rewrite(function, rewrite, f"store a cache in {dtype}")


def narrow_caches(jaxpr: Jaxpr, dtype: str) -> Jaxpr:
    """Gives this dtype to the float32 carries that are only read through a cast to it."""
    loops = [equation for equation in walk_equations(jaxpr) if get_op_kind(equation) in _LOOPS]
    if not any(map(_writes_float32, loops)) or any(map(has_own_types, loops)):
        return jaxpr
    narrower = _Narrower(jnp.dtype(dtype))
    wide_results = [True] * len(jaxpr.outvars)
    return jax.make_jaxpr(functools.partial(narrower.evaluate, jaxpr, wide_results))(
        *jaxpr.in_avals
    )


def _writes_float32(loop: JaxprEqn) -> bool:
    writes = (x for x in walk_bodies(loop) if is_write(x) and get_primitive_name(x) != "select_n")
    return any(get_dtype(write.outvars[0]) == jnp.float32 for write in writes)


def _only_moves(equation: JaxprEqn) -> bool:
    name = get_primitive_name(equation)
    is_rearranging = get_op_kind(equation) is OpKind.REARRANGE and name != "bitcast_convert_type"
    is_overwriting = name == "scatter" and equation.params["update_jaxpr"] is None
    return is_rearranging or is_overwriting or name == "select_n"


def _is_transparent(equation: JaxprEqn) -> bool:
    if get_op_kind(equation) is OpKind.COND:
        return not equation.params.get("branches_platforms")
    return is_plain_call(equation) or is_checkpoint(equation)


def _get_loop_body(loop: JaxprEqn) -> tuple[Jaxpr, range]:
    """Returns the body, and the positions of the carries among its arguments."""
    if get_op_kind(loop) is OpKind.WHILE:
        body = loop.params["body_jaxpr"]
        return body, range(loop.params["body_nconsts"], len(body.invars))
    num_constants, num_carries = get_scan_counts(loop)
    return loop.params["jaxpr"], range(num_constants, num_constants + num_carries)


class _Narrower:
    """Finds the wide arrays from the results backward, and evaluates with narrow carries."""

    def __init__(self, dtype: Any) -> None:
        self._dtype = dtype

    def _find_wide(self, jaxpr: Jaxpr, wide_results: Sequence[bool]) -> set[Var]:
        results = (x for x, is_wide in zip(jaxpr.outvars, wide_results, strict=True) if is_wide)
        wide = set(filter_variables(results))
        for equation in reversed(jaxpr.eqns):
            flags = self._flag_operands(equation, [x in wide for x in equation.outvars])
            operands = (x for x, is_wide in zip(equation.invars, flags, strict=True) if is_wide)
            wide.update(filter_variables(operands))
        return wide

    def _flag_arguments(self, jaxpr: Jaxpr, wide_results: Sequence[bool]) -> list[bool]:
        wide = self._find_wide(jaxpr, wide_results)
        return [argument in wide for argument in jaxpr.invars]

    def _flag_operands(self, equation: JaxprEqn, wide_results: Sequence[bool]) -> list[bool]:
        """Returns whether the equation needs each of its operands in full precision."""
        num_operands = len(equation.invars)
        if get_primitive_name(equation) == "convert_element_type":
            return [equation.params["new_dtype"] != self._dtype]
        if _only_moves(equation):
            return [any(wide_results)] * num_operands
        if get_op_kind(equation) in _LOOPS:
            _, flags = self._flag_loop(equation, wide_results)
        elif _is_transparent(equation):
            by_body = (self._flag_arguments(x.jaxpr, wide_results) for x in get_bodies(equation))
            flags = [any(by_branch) for by_branch in zip(*by_body, strict=True)]
        else:
            flags = []
        # The remaining operands are those of a condition.
        return [True] * (num_operands - len(flags)) + flags

    def _flag_loop(
        self, loop: JaxprEqn, wide_results: Sequence[bool]
    ) -> tuple[list[bool], list[bool]]:
        """Returns the flags of the results and of the arguments of a loop's body."""
        body, carries = _get_loop_body(loop)
        results = list(wide_results)
        if get_op_kind(loop) is OpKind.WHILE:
            tested = self._flag_arguments(loop.params["cond_jaxpr"], [True])[-len(carries) :]
            results = [a or b for a, b in zip(results, tested, strict=True)]
        while True:
            arguments = self._flag_arguments(body, results)
            widened = list(results)
            for result, argument in enumerate(carries):
                widened[result] = arguments[argument] = results[result] or arguments[argument]
            if widened == results:
                return results, arguments
            results = widened

    def evaluate(self, jaxpr: Jaxpr, wide_results: Sequence[bool], *arguments: Any) -> list[Any]:
        """Evaluates a jaxpr. Arguments and results that are not wide may have either dtype."""
        wide = self._find_wide(jaxpr, wide_results)

        def rule(equation: JaxprEqn, operands: list[Any]) -> list[Any] | None:
            flags = [result in wide for result in equation.outvars]
            pairs = zip(equation.invars, operands, strict=True)
            has_narrow = any(
                get_dtype(x) == jnp.float32 and jax.typeof(value).dtype == self._dtype
                for x, value in pairs
            )
            with use_source_info(equation):
                if get_op_kind(equation) in _LOOPS:
                    return self._bind_loop(equation, operands, flags)
                if _is_transparent(equation) and (has_narrow or _has_loop(equation)):
                    return self._bind_call(equation, operands, flags)
            if not has_narrow:
                return None
            return bind(equation, list(map(self._narrow, operands)), dict(equation.params))

        return evaluate(jaxpr, arguments, rule)

    def _narrow(self, array: Any) -> Any:
        is_float32 = jax.typeof(array).dtype == jnp.float32
        return jax.lax.convert_element_type(array, self._dtype) if is_float32 else array

    def _evaluate_to_narrow(
        self, jaxpr: Jaxpr, flags: Sequence[bool], *arguments: Any
    ) -> list[Any]:
        """Like :meth:`evaluate`, but all results that are not wide are narrow."""
        results = zip(self.evaluate(jaxpr, flags, *arguments), flags, strict=True)
        return [result if is_wide else self._narrow(result) for result, is_wide in results]

    def _bind_call(self, call: JaxprEqn, operands: list[Any], flags: list[bool]) -> list[Any]:
        bodies = [body.jaxpr for body in get_bodies(call)]
        if get_op_kind(call) is not OpKind.COND:
            return self.evaluate(bodies[0], flags, *operands)
        branches = [functools.partial(self._evaluate_to_narrow, body, flags) for body in bodies]
        return bind_with_bodies(call, branches, operands)

    def _bind_loop(self, loop: JaxprEqn, operands: list[Any], flags: list[bool]) -> list[Any]:
        body, carries = _get_loop_body(loop)
        flags, _ = self._flag_loop(loop, flags)
        offset = len(operands) - len(body.invars)
        operands = list(operands)
        for position, is_wide in zip(carries, flags, strict=False):
            if not is_wide:
                operands[offset + position] = self._narrow(operands[offset + position])
        run_body = functools.partial(self._evaluate_to_narrow, body, flags)
        if get_op_kind(loop) is OpKind.SCAN:
            return bind_with_bodies(loop, [run_body], operands)
        test = functools.partial(self.evaluate, loop.params["cond_jaxpr"], [True])
        return bind_while(loop, test, run_body, operands)


def _has_loop(call: JaxprEqn) -> bool:
    return any(get_op_kind(equation) in _LOOPS for equation in walk_bodies(call))
