"""Controls what JAX's errors, tracebacks and debugger show of a traced function."""

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from jax.extend.core import JaxprEqn


def get_function_name(function: Callable[..., Any]) -> str:
    """Returns the name that ``jax.jit`` gives to the program of a function. It has no address."""
    from jax._src import util

    return util.fun_name(function)


def report_as(
    wrapper: Callable[..., Any], function: Callable[..., Any], argument_names: Sequence[str]
) -> None:
    """Makes errors about the tracers of ``wrapper`` name ``function``, and these flat arguments."""
    from jax._src import api_util

    info = api_util.debug_info("jit", function, (), {})
    api_util.save_wrapped_fun_debug_info(wrapper, info._replace(arg_names=tuple(argument_names)))


def is_about_traced_argument(error: BaseException) -> bool:
    """Checks whether JAX blames one argument for a value that Python needed while tracing."""
    return "depends on the value of the argument" in str(error)


def hide_frames(path: Path) -> None:
    """Hides a file or a folder from JAX's filtered tracebacks and from ``jax.debug.breakpoint``.

    The tracebacks of equations keep these frames.
    """
    from jax._src import traceback_util

    traceback_util.register_exclusion(str(path))


def remove_hidden_frames(error: BaseException) -> None:
    """Shortens the traceback of an error, unless ``JAX_TRACEBACK_FILTERING`` is off."""
    from jax._src import config, traceback_util

    if error.__traceback__ is not None and config.traceback_filtering.value != "off":
        error.__traceback__ = traceback_util.filter_traceback(error.__traceback__)


def needs_one_device(equation: JaxprEqn) -> bool:
    """Checks for an ordered effect that JAX cannot lower for several devices."""
    from jax._src import effects

    ordered = effects.ordered_effects.filter_in(equation.effects)
    return bool(effects.shardable_ordered_effects.filter_not_in(ordered))
