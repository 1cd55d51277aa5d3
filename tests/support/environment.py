"""Changes environment variables in a process in which XLA's threads read them.

XLA calls ``getenv`` during the first run of a CPU program. Adding a variable can free the list that
``getenv`` is reading, which crashes the process; replacing or removing one cannot.
"""

import contextlib
import os
from collections.abc import Iterator

import jax


@contextlib.contextmanager
def restoring_environment(**variables: str) -> Iterator[None]:
    """Waits for running programs, sets the variables, and undoes all changes at the end.

    ``mock.patch.dict(os.environ)`` would end by removing every variable and adding it again.
    """
    jax.block_until_ready(jax.live_arrays())
    before = dict(os.environ)
    os.environ.update(variables)
    try:
        yield
    finally:
        for name in os.environ.keys() - before.keys():
            del os.environ[name]
        os.environ.update(before.items() - os.environ.items())
