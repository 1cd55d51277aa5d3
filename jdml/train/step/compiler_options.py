"""The options of XLA with which a step is compiled: those given, less what the compiler rejects.

Options come and go with the releases of XLA and libtpu. The compiler is asked with an empty program
before the step is lowered, so that whoever compiles the lowered step gets the program that runs.
"""

import functools
from collections.abc import Hashable, Mapping
from typing import Any

import jax
import numpy as np
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from jdml._checks import refuse
from jdml._internals.errors import rejected_option
from jdml.runtime.messages import agree, all_gather
from jdml.runtime.warn import warn_once_per_job
from jdml.sharding.platforms import first_device


class CompilerOptions:
    """The options of one step; nothing is compiled until they are read.

    Args:
      given: Names and values; an option whose value is None is left out.
      mesh: The step's mesh.
    """

    def __init__(self, given: Mapping[str, Any] | None, mesh: Mesh) -> None:
        check_compiler_options("make_step", given)
        self._given = {name: x for name, x in (given or {}).items() if x is not None}
        self._mesh = mesh

    @functools.cached_property
    def dropped(self) -> dict[str, str]:
        """A line for each option that the compiler rejects; it is also shown as a warning."""
        lines, left = {}, dict(self._given)
        while left and (found := _find_rejected_option(left, self._mesh)):
            name, reason = found
            lines[name] = (
                f"the compiler rejects {name}={left.pop(name)!r}, so it is dropped: {reason}"
            )
            _warn_once(lines[name])
        return lines

    @property
    def passed(self) -> dict[str, Any]:
        """The options that the compiler gets."""
        return {name: x for name, x in self._given.items() if name not in self.dropped}

    def drop_in_all(self) -> None:
        """Drops what the compiler of any process rejects; every process must call it."""
        for number, lines in enumerate(all_gather(self.dropped, "a comparison of programs")):
            for name in sorted(lines.keys() - self.dropped.keys()):
                self.dropped[name] = f"in process {number}, {lines[name]}"
                _warn_once(self.dropped[name])

    def check_same(self, caller: str) -> None:
        """Raises ``ValueError`` in every process if they were given different options."""
        # Dumps change no program, and often go to a folder for each process.
        compared = {name: x for name, x in self.passed.items() if "_dump_" not in name}
        agree(caller, "compiler options", compared)


def check_compiler_options(caller: str, given: Any) -> None:
    """Raises ``ValueError`` for what is no table of options."""
    if given is not None and not (
        isinstance(given, Mapping)
        and all(isinstance(name, str) and isinstance(x, Hashable) for name, x in given.items())
    ):
        expected = "a dict from the names of XLA's options to bools, numbers, strings or None"
        refuse(caller, "compiler_options", given, expected)


def _find_rejected_option(options: dict[str, Any], mesh: Mesh) -> tuple[str, str] | None:
    """The name of an option that the compiler rejects, and its reason."""
    device = first_device(mesh)
    if not isinstance(device, jax.Device):  # an abstract device has no compiler
        return None
    # A program for one device of this process needs no other process.
    own = next(iter(mesh.local_devices), device)
    sharding = NamedSharding(Mesh(np.array([own]), ("device",)), PartitionSpec())
    with jax.set_mesh(None):
        empty = jax.jit(_identity, compiler_options=options)
        try:
            empty.lower(jax.ShapeDtypeStruct((), np.float32, sharding=sharding)).compile()
        except jax.errors.JaxRuntimeError as error:
            # Any other error may be one of this program alone. If not, the step raises it too.
            return rejected_option(error, options)
    return None


def _identity(x: jax.Array) -> jax.Array:
    return x


@functools.cache  # a Trainer may try many steps
def _warn_once(message: str) -> None:
    warn_once_per_job(f"compiler_options: {message}")
