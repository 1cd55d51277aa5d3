"""Implements ``jax_debug_nans`` and ``jax_debug_infs`` for a custom step.

JAX finds a NaN by calling the function again without ``jit``. That would need the memory for the
whole batch, lacks the mapped axis of ``workers=``, and hangs if only some processes see the NaN.
Here all devices agree on whether a result is invalid. They then repeat the step for the search of
:mod:`jdml.step.call.nans`, whose *tags* identify the operation that made each NaN or infinity.
"""

import functools
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn

from jdml.custom_step.function import CustomFunction
from jdml.custom_step.options import CALLER
from jdml.step.build.program import StepProgram
from jdml.step.build.quiet import without_nan_checks
from jdml.step.call.nans import NanSearch, Symptom, Tags
from jdml.step.layout.offload import fetch_eagerly
from jdml.tracing.interpret import bind, evaluate
from jdml.tracing.nan_origins import min_tag
from jdml.tracing.walk import is_float

_TAGS = -1  # The search returns its tags under an index that no result of the step has.


def run_checked(program: StepProgram[CustomFunction], leaves: Sequence[Any]) -> list[jax.Array]:
    """Calls the program without donating the flattened arguments. All processes must do so.

    Raises:
      FloatingPointError: in every process, if a result has a value that JAX's flags forbid.
    """
    text = f"{CALLER}: a result of {program.layout.name} is not finite."
    symptom = Symptom(text, jax.debug_nans.value, jax.debug_infs.value)
    donated, retained = program.function.signature.group_leaves(leaves)
    with without_nan_checks():
        results = program.jitted(list(map(jnp.copy, donated)), retained)
        # Simulated devices can deadlock if two programs with collectives are queued.
        jax.block_until_ready(results)
        if not _shows_symptom(fetch_eagerly(results), symptom):
            return list(results)
    del results
    search = NanSearch([symptom])
    tracked = _TrackedFunction(program.function, search)
    report = search.report(lambda: jax.jit(tracked.compute_tags)(list(leaves)))
    no_origin = "A second run was finite, so the codec or an optimization of XLA is the cause."
    raise FloatingPointError(report.text if report else f"{text}\n  {no_origin}")


@functools.partial(jax.jit, static_argnames="symptom")
def _shows_symptom(arrays: list[jax.Array], symptom: Symptom) -> jax.Array:
    floats = filter(is_float, arrays)
    return jnp.array([symptom.flag_forbidden(array).any() for array in floats]).any()


class _TrackedFunction(CustomFunction):
    """The step with its shardings and its memory policy, but with XLA's sum of the gradients.

    Tags cannot follow a value through a codec, or into the code that postpones that sum, so both
    are turned off.
    """

    def __init__(self, program: CustomFunction, search: NanSearch) -> None:
        super().__init__(program.signature, program.policy, program.xla_options)
        self._search = search
        for gradient in self.gradients:
            gradient.uses_codec = False
            gradient.overlaps_scans = False
            gradient.may_keep_partials = False

    def compute_tags(self, leaves: list[Any]) -> Tags:
        """Returns the earliest tag of each result, over all workers."""
        workers = self.signature.workers
        leaves = self.signature.fetch_from_host(leaves)
        tags = workers.run(self._track, leaves, [_TAGS]) if workers else self._track(leaves)
        return jax.tree.map(min_tag, tags[_TAGS])

    @property
    def _can_overlap(self) -> bool:
        return False  # That pass would inline the calls that `_compute_checked_arrays` looks for.

    def _track(self, leaves: list[Any]) -> dict[int, Any]:
        names = [f"the argument {info.path}" for info in self._analysis.step.infos]
        if copy := self.signature.copy:
            names += [names[min(copy.work.sources[index])] for index in copy.passed]
        return {_TAGS: self._search.track(self._compute_checked_arrays, [leaves], names)}

    def _compute_checked_arrays(self, leaves: list[Any]) -> list[Any]:
        """Returns the step's results; with workers also the gradients, which a codec may hide."""
        if not self.signature.workers:
            return [self._compute_results(leaves)]
        gradients = []

        def collect(equation: JaxprEqn, operands: list[Any]) -> list[Any]:
            results = bind(equation, operands)
            if equation.params.get("name") == "gradient":  # left by `replace_gradient_calls`
                gradients.extend(results)
            return results

        jaxpr = jax.make_jaxpr(self._compute_results)(leaves)
        return [evaluate(jaxpr, leaves, collect) + gradients]
