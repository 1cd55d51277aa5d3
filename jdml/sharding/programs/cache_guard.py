"""Works around a compilation cache bug that affects CPU programs in JAX before 0.12.1.

These versions lose the order of collectives inside loops and branches when they load a program from
the cache. Devices then enter different collectives, and hang, abort, or silently mix up their
arrays. A freshly compiled program is correct, so the affected cache entries are treated as misses.
Importing ``jdml.sharding`` installs the workaround.
"""

import jax

from jdml._internals.processes import reject_cached_programs
from jdml.sharding.programs.collectives import KINDS


def install() -> None:
    """Filters all later cache reads in this process, if this JAX version has the bug."""
    if jax.__version_info__ < (0, 12, 1):
        reject_cached_programs(_has_nested_collectives)


def _has_nested_collectives(hlo: str) -> bool:
    # XLA prints the bodies of loops and branches before the entry computation.
    nested = hlo.partition("\nENTRY ")[0]
    return any(f" {kind}(" in nested for kind in KINDS)
