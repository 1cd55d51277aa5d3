"""Keeps JAX before 0.12.1 from loading CPU programs that it would run wrongly.

These versions lose the order of collectives in loops and branches when they load a program from the
compilation cache. Devices then meet in different collectives, and hang, abort, or mix up their
arrays without an error. A program that was just compiled is right, so such entries count as misses.
"""

import jax

from jdml._internals.processes import reject_cached_programs
from jdml.sharding.programs.collectives import KINDS


def install() -> None:
    """Guards all later reads of the cache in this process, if this JAX has the fault."""
    if jax.__version_info__ < (0, 12, 1):
        reject_cached_programs(_has_nested_collectives)


def _has_nested_collectives(hlo: str) -> bool:
    # XLA prints the bodies of loops and branches before the entry computation.
    nested = hlo.partition("\nENTRY ")[0]
    return any(f" {kind}(" in nested for kind in KINDS)
