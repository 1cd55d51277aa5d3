"""Filters a step's XLA compiler options, dropping any that the compiler rejects.

Options are added and removed between releases of XLA and libtpu. They are tested on a trivial
program before the step is lowered, so that compiling the lowered step gives the same program as
calling it.
"""

import functools
from collections.abc import Callable, Hashable, Mapping
from typing import Any

import jax
import numpy as np
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from jdml._checks import refuse
from jdml._internals.errors import rejected_option
from jdml.runtime.messages import agree, all_gather
from jdml.runtime.warn import warn_once_per_job
from jdml.runtime.warning_categories import NoEffectWarning
from jdml.sharding.multihost.arrays import spans_all_processes
from jdml.sharding.multihost.programs import check_same_program
from jdml.sharding.platforms import first_device


class CompilerOptions:
    """The XLA options of one step, which are tested lazily on first access.

    Args:
      given: Names and values; an option whose value is None is left out.
      mesh: The step's mesh.
    """

    def __init__(self, given: Mapping[str, Any] | None, mesh: Mesh) -> None:
        check_compiler_options("make_step", given)
        self.given = {name: x for name, x in (given or {}).items() if x is not None}
        self._mesh = mesh

    @functools.cached_property
    def dropped(self) -> dict[str, str]:
        """A message for each option that the compiler rejects; each is also issued as a warning."""
        messages, remaining = {}, dict(self.given)
        while remaining and (rejected := _find_rejected_option(remaining, self._mesh)):
            name, reason = rejected
            messages[name] = (
                f"the compiler rejects {name}={remaining.pop(name)!r}, so it is dropped: {reason}"
            )
            _warn_once(messages[name])
        return messages

    @property
    def passed(self) -> dict[str, Any]:
        """The options that the compiler gets."""
        return {name: x for name, x in self.given.items() if name not in self.dropped}

    def check_hosts(self, caller: str, lower: Callable[[], jax.stages.Lowered]) -> None:
        """Raises ``ValueError`` in every process unless all have the same options and program.

        Call it before compiling. On GPUs the processes autotune kernels together, and with
        different programs they would wait a day for each other's results.

        Args:
          caller: The prefix of the error message.
          lower: Lowers the step; it is called only if there are several processes.
        """
        if spans_all_processes(self._mesh):
            self.drop_in_all()
            check_same_program(caller, lower())
            self._check_same(caller)

    def drop_in_all(self) -> None:
        """Drops the options that any process's compiler rejects. Every process must call it."""
        if not spans_all_processes(self._mesh):
            return
        for rank, messages in enumerate(all_gather(self.dropped, "a comparison of programs")):
            for name in sorted(messages.keys() - self.dropped.keys()):
                self.dropped[name] = f"in process {rank}, {messages[name]}"
                _warn_once(self.dropped[name])

    def _check_same(self, caller: str) -> None:
        """Raises ``ValueError`` in every process if they were given different options."""
        # Dump options do not affect the program, and often name a different folder per process.
        compared = {name: x for name, x in self.passed.items() if "_dump_" not in name}
        agree(caller, "compiler options", compared)


def check_compiler_options(caller: str, given: Any) -> None:
    """Raises ``ValueError`` unless ``given`` is None or maps option names to hashable values."""
    if given is not None and not (
        isinstance(given, Mapping)
        and all(isinstance(name, str) and isinstance(x, Hashable) for name, x in given.items())
    ):
        expected = "a dict from the names of XLA's options to bools, numbers, strings or None"
        refuse(caller, "compiler_options", given, expected)


def _find_rejected_option(options: dict[str, Any], mesh: Mesh) -> tuple[str, str] | None:
    """Returns ``(name, reason)`` for an option that the compiler rejects, or None."""
    device = first_device(mesh)
    if not isinstance(device, jax.Device):  # an abstract device has no compiler
        return None
    # Compile for one local device, so that no other process has to take part.
    local_device = next(iter(mesh.local_devices), device)
    sharding = NamedSharding(Mesh(np.array([local_device]), ("device",)), PartitionSpec())
    with jax.set_mesh(None):
        probe = jax.jit(_identity, compiler_options=options)
        try:
            probe.lower(jax.ShapeDtypeStruct((), np.float32, sharding=sharding)).compile()
        except jax.errors.JaxRuntimeError as error:
            # Other errors are ignored: either they are specific to this probe, or compiling the
            # step will raise them again.
            return rejected_option(error, options)
    return None


def _identity(x: jax.Array) -> jax.Array:
    return x


@functools.cache  # a Trainer may try many steps
def _warn_once(message: str) -> None:
    warn_once_per_job(f"compiler_options: {message}", NoEffectWarning)
