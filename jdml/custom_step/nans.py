"""Implements ``jax_debug_nans`` and ``jax_debug_infs`` for a custom step.

JAX finds a NaN by calling the function again without ``jit``. That would need the memory for the
whole batch, has no axis for workers, and hangs if only some processes see the NaN. Here all devices
agree on whether a result is invalid. They then repeat the step under a ``NanTracker``, whose *tags*
identify the operation that made each NaN or infinity.
"""

import functools
import warnings
from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.extend.core import ClosedJaxpr, JaxprEqn

from jdml.custom_step.debugging import without_nan_checks
from jdml.custom_step.options import CALLER
from jdml.custom_step.program import CustomProgram
from jdml.tracing.interpret import bind, evaluate
from jdml.tracing.nan_origins import FINITE, NanSite, NanTracker, min_tag
from jdml.tracing.walk import is_float

_TAG = -1  # The search returns its tag under an index that no result of the step has.


class _Checks(NamedTuple):
    """The values that JAX's flags forbid."""

    nans: bool
    infinities: bool

    def flag_invalid(self, array: jax.Array) -> jax.Array:
        return (jnp.isnan(array) & self.nans) | (jnp.isinf(array) & self.infinities)


def run_checked(program: CustomProgram, leaves: Sequence[Any]) -> list[jax.Array]:
    """Calls the program without donating the flattened arguments. All processes must do so.

    Raises:
      FloatingPointError: in every process, if a result has a value that JAX's flags forbid.
    """
    checks = _Checks(jax.debug_nans.value, jax.debug_infs.value)
    donated, retained = program.signature.group_leaves(leaves)
    with without_nan_checks():
        results = program.jitted(list(map(jnp.copy, donated)), retained)
        # Simulated devices can deadlock if two programs with collectives are queued.
        jax.block_until_ready(results)
        if not _has_invalid(results, checks):
            return list(results)
        del results
        origin = _NanSearch(program, checks).describe_origin(leaves)
    name = program.signature.layout.analysis.step.name
    raise FloatingPointError("\n  ".join([f"{CALLER}: a result of {name} is not finite.", *origin]))


@functools.partial(jax.jit, static_argnames="checks")
def _has_invalid(arrays: list[jax.Array], checks: _Checks) -> jax.Array:
    return jnp.array([checks.flag_invalid(array).any() for array in filter(is_float, arrays)]).any()


class _NanSearch(CustomProgram):
    """The step with its shardings and its memory policy, but with XLA's sum of the gradients.

    Tags cannot follow a value through a codec, or into the regions that defer that sum.
    """

    def __init__(self, program: CustomProgram, checks: _Checks) -> None:
        super().__init__(program.signature, program.policy)
        self._checks = checks
        self._tracker = NanTracker()
        for gradient in self.gradients:
            gradient.uses_codec = False
            gradient.overlaps_scans = False
            gradient.may_keep_partials = False

    def describe_origin(self, leaves: Sequence[Any]) -> list[str]:
        """Repeats the step, and returns the lines of a message about its first invalid value."""
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", UserWarning)  # The real step has already warned.
            tag = int(jax.jit(self._find_first_tag)(list(leaves)))
        if tag == FINITE:
            return ["A second run was finite, so the codec or an optimization of XLA is the cause."]
        return self._tracker.describe(tag)

    @property
    def _can_overlap(self) -> bool:
        return False  # Barriers would inline the calls whose gradients `_track` looks for.

    def _find_first_tag(self, leaves: list[Any]) -> Any:
        workers = self.signature.workers
        tags = workers.run(self._track, leaves, [_TAG]) if workers else self._track(leaves)
        return min_tag(tags[_TAG])

    def _track(self, leaves: list[Any]) -> dict[int, Any]:
        """Returns the earliest tag among the invalid results of the step, or of one worker."""
        jaxpr = jax.make_jaxpr(self._compute_results)(leaves)
        if self.signature.workers:  # A codec in their method would drop the gradients' tags.
            jaxpr = _with_gradients_as_results(jaxpr)
        arguments = []
        for leaf, info in zip(leaves, self._analysis.step.infos, strict=True):
            site = NanSite(f"the argument {info.path}", is_input=True)
            arguments.append(self._tracker.tag_array(leaf, site))
        first = jnp.asarray(FINITE)
        for value, tags in self._tracker.run(jaxpr, arguments):
            if tags is not None:
                forbidden = jnp.where(self._checks.flag_invalid(value), tags, FINITE)
                first = jnp.minimum(first, min_tag(forbidden))
        return {_TAG: first}


def _with_gradients_as_results(step: ClosedJaxpr) -> ClosedJaxpr:
    """Appends the results of the calls that ``replace_gradient_calls`` has left in a step."""

    def with_gradients(*leaves: Any) -> list[Any]:
        gradients = []

        def collect(equation: JaxprEqn, operands: list[Any]) -> list[Any]:
            results = bind(equation, operands)
            if equation.params.get("name") == "gradient":
                gradients.extend(results)
            return results

        return evaluate(step, leaves, collect) + gradients

    return jax.make_jaxpr(with_gradients)(*step.in_avals)
