"""Recognizes the equations of ``jax.lax.associative_scan``, which has no primitive of its own."""

from jax.extend.core import JaxprEqn

from jdml._internals.associative_scans import has_scan_frame


def is_in_associative_scan(equation: JaxprEqn) -> bool:
    """Checks whether an equation belongs to an associative scan, or to its gradient.

    The answer is the same after the pass ``parallel_scans``. The body of a call, such as that of
    ``jnp.where``, has tracebacks of its own, so ask about the enclosing equations too.
    """
    return has_scan_frame(equation)
