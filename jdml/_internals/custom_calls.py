"""Intercepts the calls of ``custom_jvp`` and ``custom_vjp`` functions before JAX traces them."""

import contextlib
import dataclasses
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import jax
from jax.custom_derivatives import SymbolicZero
from jax.interpreters import ad

FlatFunction = Callable[..., Sequence[Any]]


@dataclasses.dataclass(frozen=True)
class CustomCall:
    """A call of a function with a custom derivative, on flat operands.

    Attributes:
      operands: Its arrays.
      is_perturbed: Under ``jax.vjp``, whether each operand has a tangent.
      function: JAX's wrapper of the function.
      rule: JAX's wrapper of the JVP rule, or of the forward rule of a ``custom_vjp``.
      params: The other parameters of the primitive.
    """

    operands: Sequence[Any]
    is_perturbed: tuple[bool, ...]
    function: Any
    rule: Any
    params: dict[str, Any]

    @property
    def name(self) -> str:
        """The function's name and place, as ``NAME at FILE:LINE``."""
        return self.function.debug_info.func_src_info

    def run_function(self, *operands: Any) -> Sequence[Any]:
        """Returns the function's results."""
        return self.function.call_wrapped(*operands)

    def run_rule(self, is_perturbed: Sequence[bool], *operands: Any) -> Sequence[Any]:
        """Returns the rule's primal results. JAX compares them with the function's, if that ran."""
        if "out_trees" in self.params:  # custom_vjp
            arguments = []
            for operand, has_tangent in zip(operands, is_perturbed, strict=True):
                arguments += [operand, has_tangent]
            outputs = self.rule.call_wrapped(*arguments)
            result_tree, *_ = self.params["out_trees"]()
            return outputs[len(outputs) - result_tree.num_leaves :]  # The residuals come first.
        tangents = []
        for operand, has_tangent in zip(operands, is_perturbed, strict=True):
            aval = jax.typeof(operand).to_tangent_aval()
            is_symbolic = self.params["symbolic_zeros"] and not has_tangent
            tangents.append(SymbolicZero(aval) if is_symbolic else ad.zeros_like_aval(aval))
        outputs = self.rule.call_wrapped(*operands, *tangents)
        return outputs[: len(outputs) // 2]

    def forget_runs(self) -> None:
        """Clears the result types that the wrappers have stored, so that they can run again."""
        for store in (*self.function.stores, *self.rule.stores):
            if store is not None:
                store.reset()


@contextlib.contextmanager
def replacing_custom_functions(
    get_replacement: Callable[[CustomCall], FlatFunction | None],
) -> Iterator[None]:
    """Replaces the function of each custom call, but not its rules, unless the result is None.

    The calls inside another custom call, a ``jit`` or a loop are not seen.
    """
    from jax._src import core, linear_util

    parent: Any = core.trace_ctx.trace

    def replace(function: Any, rule: Any, operands: Sequence[Any], params: dict[str, Any]) -> Any:
        is_perturbed = tuple(getattr(x, "_trace", None) is parent for x in operands)
        with core.set_current_trace(parent):
            new = get_replacement(CustomCall(operands, is_perturbed, function, rule, params))
        if new is None:
            return function
        return linear_util.wrap_init(new, debug_info=function.debug_info)

    class Interceptor:
        """A trace that is its parent in all else, so that Flax lets its variables be updated."""

        def __getattr__(self, name: str) -> Any:
            return getattr(parent, name)

        def process_custom_jvp_call(
            self, primitive: Any, function: Any, jvp: Any, operands: Any, /, **params: Any
        ) -> Any:
            function = replace(function, jvp, operands, params)
            return parent.process_custom_jvp_call(primitive, function, jvp, operands, **params)

        def process_custom_vjp_call(
            self, primitive: Any, function: Any, fwd: Any, bwd: Any, operands: Any, /, **params: Any
        ) -> Any:
            function = replace(function, fwd, operands, params)
            return parent.process_custom_vjp_call(primitive, function, fwd, bwd, operands, **params)

    interceptor: Any = Interceptor()
    with core.set_current_trace(interceptor):
        yield
