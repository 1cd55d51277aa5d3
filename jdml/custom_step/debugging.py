"""Makes prints, breakpoints and callbacks work in ``jdml.jit`` as in ``jax.jit``.

These functions run while a step is planned and traced. For ``jax_debug_nans``, see ``nans``.
"""

import functools
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import Jaxpr, JaxprEqn
from jax.sharding import Mesh
from jax.sharding import PartitionSpec as P

from jdml._internals.debugging import needs_one_device
from jdml.custom_step.gradient_call import find_gradient_calls
from jdml.custom_step.options import CALLER
from jdml.sharding.constrain import manual_axes
from jdml.sharding.trees.divisibility import count_shards
from jdml.tracing.interpret import bind, trace_replacement
from jdml.tracing.primitives import get_primitive_name
from jdml.tracing.walk import describe_location, get_bodies, rewrite_jaxpr, walk_equation_paths


def check_ordered_effects(jaxpr: Jaxpr, num_devices: int) -> None:
    """Raises ``ValueError`` with the line of an ordered print, if there are several devices."""
    if num_devices == 1 or not jaxpr.effects:
        return
    for call in find_gradient_calls(jaxpr):
        check_ordered_effects(call.params["loss"].jaxpr, num_devices)
    for path in walk_equation_paths(jaxpr):
        # A loop or a call has the effects of its body, which has the better line.
        if needs_one_device(path[-1]) and not get_bodies(path[-1]):
            raise ValueError(
                f"{CALLER}: the call at {describe_location(*path)} has ordered=True, which JAX "
                f"supports only on one device, but the step runs on {num_devices}. Leave out "
                "ordered=True, or debug with devices=jax.devices()[:1]."
            )


def with_manual_callbacks(jaxpr: Jaxpr, mesh: Mesh) -> Jaxpr:
    """Puts the callbacks of a worker with several devices into a ``shard_map`` over these devices.

    Each worker runs the step in a ``shard_map``, in which JAX allows callbacks only if all axes are
    manual. A print or a breakpoint runs on the worker's first device, and a pure callback on each.
    """
    inner_axes = tuple(axis for axis in mesh.axis_names if axis not in manual_axes())
    if not inner_axes:
        return jaxpr
    on_devices = functools.partial(jax.shard_map, axis_names=set(inner_axes), check_vma=False)

    def replace(equation: JaxprEqn) -> list[JaxprEqn]:
        def call(*operands: Any) -> list[Any]:
            return bind(equation, operands, equation.params)

        if get_primitive_name(equation) == "pure_callback":
            return trace_replacement(on_devices(call, in_specs=P(), out_specs=P()), equation)
        if get_primitive_name(equation) not in ("debug_callback", "debug_print"):
            return [equation]

        @on_devices(in_specs=(P(inner_axes), P()), out_specs=[])
        def call_if(flags: jax.Array, operands: tuple[Any, ...]) -> Any:
            return jax.lax.cond(flags[0], lambda: call(*operands), list)

        def on_first_device(*operands: Any) -> Any:
            # With `axis_index`, the region might have no operand, and XLA would then reject it.
            return call_if(jnp.arange(count_shards(inner_axes, mesh)) == 0, operands)

        return trace_replacement(on_first_device, equation)

    return rewrite_jaxpr(jaxpr, replace, skip=lambda call: get_primitive_name(call) == "shard_map")
