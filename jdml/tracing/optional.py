"""Applies a rewrite that only saves time, so that its failure never ends the user's program."""

from collections.abc import Callable

from jax.extend.core import Jaxpr

from jdml.runtime.warn import warn_once_per_job
from jdml.runtime.warning_categories import PerformanceWarning


def try_rewrite(rewrite: Callable[[Jaxpr], Jaxpr], jaxpr: Jaxpr, benefit: str) -> Jaxpr:
    """Returns ``rewrite(jaxpr)``, or else ``jaxpr`` with the warning "jdml cannot {benefit}"."""
    try:
        return rewrite(jaxpr)
    except Exception as error:
        reason = str(error).partition("\n")[0]
        message = f"jdml cannot {benefit}, so the step runs as written: {reason}"
        warn_once_per_job(message, PerformanceWarning)
        return jaxpr
