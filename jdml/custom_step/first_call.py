"""Repeats the first call of a program without optimizations, if it compiles but does not load."""

from collections.abc import Callable, Sequence
from typing import Any

import jax

from jdml.compiler.fallback import retry_without_optimizations
from jdml.custom_step.memory import fit_in_memory
from jdml.custom_step.options import CALLER
from jdml.custom_step.runner import StepRunner


def run_first_call(
    runner: StepRunner, leaves: Sequence[Any], replicates_scalars: bool, log: Callable[[str], None]
) -> list[Any]:
    """Like ``runner.run``, but may replace the runner's program."""
    fitted = runner.fitted
    assert fitted is not None

    def retry(reason: str) -> list[Any]:
        runner.fitted = fit_in_memory(runner.signature, leaves, log, None, fitted.stored, reason)
        try:
            results = runner.run(leaves, replicates_scalars)
        except jax.errors.JaxRuntimeError:  # The optimizations were not the cause.
            runner.fitted = fitted
            raise
        runner.fitted.save()
        return results

    try:
        return runner.run(leaves, replicates_scalars)
    except jax.errors.JaxRuntimeError as error:
        if not fitted.policy.is_optimized:
            raise
        return retry_without_optimizations(error, CALLER, fitted.program.mesh, retry, leaves)
